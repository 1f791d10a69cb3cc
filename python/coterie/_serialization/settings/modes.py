"""Chooses between named settings and the automatic mode."""

from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.automatic.receiver import AutomaticReceiver
from coterie._serialization.settings.automatic.snapshots import AutomaticRecorder
from coterie._serialization.settings.named import Selection
from coterie._serialization.settings.receiver import Receiver
from coterie._serialization.settings.snapshots import Recorder, Snapshot


def create_recorder(selection: Selection, main: WorkerNamespace | None = None) -> Recorder:
    """Return the program's side."""
    return Recorder(selection, main) if isinstance(selection, tuple) else AutomaticRecorder(main)


def create_receiver(snapshot: Snapshot, remedy: str) -> Receiver:
    """Return the worker's side."""
    kind = Receiver if snapshot.scope.is_named else AutomaticReceiver
    return kind(snapshot, remedy)
