"""Carries the program's `settings` with calls to workers that outlive a change of them, as joblib's do."""

from __future__ import annotations

import linecache
import logging
import os
import pickle
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any, NamedTuple

from coterie._base.system.workers import CAN_FORK
from coterie._serialization.settings.modes import create_receiver, create_recorder
from coterie._serialization.settings.named import Selection
from coterie._serialization.settings.receiver import ADVICE, Receiver
from coterie._serialization.settings.snapshots import Snapshot

#: Only this process and its forks have this value.
PROCESS_TOKEN = os.urandom(8)
# A snapshot of this many globals takes about a tenth of a second.
_MANY_GLOBALS = 5000
# Copying gets a warning once it has taken this many seconds more than the calls. One `Parallel` call counts for at most
# `_EXCESS_MAX`, so that a single large change gets none, and has `_FREE_SECONDS`, which joblib itself takes.
_EXCESS_LIMIT = 0.5
_EXCESS_MAX = 0.2
_FREE_SECONDS = 0.01
_REMEDY = "Set these in an initializer=, pass them as arguments, or give fork=True to joblib.parallel_config."
_RESTART_WARNING = (
    "Each change of a named setting starts new workers, which takes longer than the calls. "
    "Pass a value that changes often as an argument, and leave it out of settings=[…]."
)
# In the automatic mode, restarts get a warning only from this many on, because a short sweep over a setting needs them.
_RESTARTS_MIN = 5
_AUTOMATIC_RESTART_WARNING = (
    "Changes of the program's globals keep starting new workers, which takes longer than the calls. "
    f"Pass a value that changes often as an argument. {ADVICE}"
)


class Version(NamedTuple):
    """The pickle of a snapshot. Its number changes only if a setting does, and is 0 for a clean start."""

    number: int
    pickled: Any


class Report(NamedTuple):
    """What a worker returns with the result of a call."""

    problems: list[str]
    notices: list[str]
    #: The seconds that applying the settings has taken, less those of the call.
    excess: float
    #: See `Receiver.is_bound`.
    is_bound: bool


class _Excess:
    """The seconds that an overhead has taken more than the calls."""

    #: Those of the current `Parallel` call.
    new = 0.0
    _total = 0.0

    def review(self) -> bool:
        """End a `Parallel` call, and return whether the overhead deserves a warning."""
        self._total = max(self._total + min(self.new - _FREE_SECONDS, _EXCESS_MAX), 0)
        self.new = 0.0
        return self._total >= _EXCESS_LIMIT


class Publisher:
    """Numbers the snapshots for one pool. If `selection` is False, its version is empty."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._specs: dict[str, object] = {}
        self._recorder = create_recorder(self._selection)
        self._lock = threading.Lock()
        self._snapshot: Snapshot | None = None
        self._version = Version(0, b"")
        self._reported: set[str] = set()
        #: Whether the workers can take over other globals only by being replaced.
        self.are_workers_bound = False
        #: Whether the program's globals have changed while they were.
        self.are_workers_stale = False
        self._copying = _Excess()
        self._restarting = _Excess()
        self._is_cost_reported = False
        self._restarts = 0
        # When a change of a setting has replaced the workers, until one of the new ones reports.
        self._restart_time: float | None = None

    def publish(self) -> Version:
        """Return the settings as they are now."""
        if self._selection is False:
            return self._version
        with self._lock:
            start = time.thread_time()
            snapshot = self._recorder.take_snapshot()
            self._specs |= {name: _read_spec(name) for name in snapshot.modules.keys() - self._specs.keys()}
            if self._snapshot is None and self._selection is True:
                _warn_of_size(snapshot)
            if snapshot != self._snapshot:
                if self.are_workers_bound and self._snapshot is not None:
                    earlier = self._snapshot.modules.items()
                    self.are_workers_stale |= any(
                        snapshot.modules.get(name) != each for name, each in earlier
                    )
                self._snapshot = snapshot
                self._version = Version(self._version.number + 1, pickle.dumps(snapshot))
            self._copying.new += time.thread_time() - start
            return self._version

    def note_restart(self) -> None:
        """Note that the workers are about to be replaced, because they are stale."""
        self._restarts += 1
        self._restart_time = time.monotonic()

    def read_report(self, report: Report) -> list[str]:
        """Return the warnings that a worker's report calls for."""
        self._copying.new += report.excess
        self._restarting.new += report.excess
        if self._restart_time is not None:  # the wait for this report, without its call
            self._restarting.new += time.monotonic() - self._restart_time + report.excess
            self._restart_time = None
        self.are_workers_bound |= report.is_bound
        notices = set(report.notices) - self._reported
        self._reported |= notices
        return [*report.problems, *notices]

    def review_cost(self) -> list[str]:
        """End a `Parallel` call. Return a warning, once, if the settings keep costing more than the calls."""
        if self._is_cost_reported or self._snapshot is None:
            return []
        are_restarts_costly = self._restarting.review()
        if self._selection is not True:
            warnings = [_RESTART_WARNING] if are_restarts_costly else []
        elif self._copying.review():
            warnings = [_describe_copying(self._snapshot)]
        else:
            is_due = are_restarts_costly and self._restarts >= _RESTARTS_MIN
            warnings = [_AUTOMATIC_RESTART_WARNING] if is_due else []
        self._is_cost_reported = bool(warnings)
        return warnings

    def detect_reload(self) -> bool:
        """Return whether a module has been reloaded, which gives it a new spec. If so, forget the old source."""
        with self._lock:
            if all(_read_spec(name) is spec for name, spec in self._specs.items() if name in sys.modules):
                return False
            linecache.checkcache()
            self._specs = {}
            self._recorder = create_recorder(self._selection)
            return True


def _describe_copying(snapshot: Snapshot) -> str:
    sizes = [
        (sum(part.size for part in each.walk()), f"{module}.{name}")
        for module, description in snapshot.modules.items()
        for name, each in (description.parts or {}).items()
    ]
    _, largest = max(sizes, default=(0, "none"))
    return f"Copying the program's globals takes longer than its calls. The largest is {largest}. {ADVICE}"


def _warn_of_size(snapshot: Snapshot) -> None:
    count = sum(len(module.parts or ()) for module in snapshot.modules.values())
    if count > _MANY_GLOBALS:
        logging.getLogger("coterie.joblib").warning(
            "Each Parallel call takes time to compare the %d globals of your modules. If the calls need nothing that "
            "the program sets at run time, give settings=False to joblib.parallel_config, without fork=True.",
            count,
        )


def _read_spec(module: str) -> object:
    return getattr(sys.modules.get(module), "__spec__", None)


class ImportFailedError(Exception):
    """A call has not started, because the worker cannot import one of its modules."""


class _Worker:
    """The state of this process, if it is a worker."""

    receiver: Receiver
    number = 0
    is_forked = False


def initialize_worker(
    version: Version, program: bytes, initializer: Callable[..., object] | None, *arguments: object
) -> None:
    """Apply the first settings, and call the user's initializer. `program` is `PROCESS_TOKEN` of the sender."""
    if not version.number:
        if initializer is not None:
            initializer(*arguments)
        return
    _Worker.receiver = create_receiver(pickle.loads(version.pickled), _REMEDY)
    _Worker.number = version.number
    _Worker.is_forked = program == PROCESS_TOKEN
    if _Worker.is_forked:
        _Worker.receiver.assume_applied()
    with _Worker.receiver.initializing():
        if initializer is not None:
            initializer(*arguments)


def run_call(version: Version, pickled: bytes, *buffers: Any) -> tuple[object, Report | None]:
    """Run a pickled call with its settings. Return its result, and a report if it has settings."""
    if not version.number:
        return pickle.loads(pickled, buffers=buffers)(), None
    receiver = _Worker.receiver
    start = time.thread_time()
    if version.number != _Worker.number:
        receiver.update(pickle.loads(version.pickled))
        _Worker.number = version.number
    applying = time.thread_time() - start
    call = _load_call(pickled, buffers)
    receiver.set_up_frameworks()
    start = time.monotonic()
    try:
        result = call()
    except Exception as error:
        for problem in receiver.take_problems() + receiver.take_notices():
            error.add_note(problem)
        raise
    excess = applying - (time.monotonic() - start)
    return result, Report(receiver.take_problems(), receiver.take_notices(), excess, receiver.is_bound())


def _load_call(pickled: bytes, buffers: tuple[Any, ...]) -> Any:
    try:
        with _Worker.receiver.importing(is_news=False):
            return pickle.loads(pickled, buffers=buffers)
    except (Exception, SystemExit) as error:
        names = [frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)]
        if CAN_FORK and not _Worker.is_forked and (isinstance(error, ImportError) or "<module>" in names):
            raise ImportFailedError(f"{type(error).__name__}: {error}") from error
        raise
