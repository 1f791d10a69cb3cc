"""The log line about a client that was dropped with its locks. Python hides the `ResourceWarning` by default."""

from __future__ import annotations

import _thread
import contextlib
import logging
import threading
from collections.abc import Iterable

from coterie._base import simulated
from coterie._base.system import forks
from coterie._cluster.client.holds import shown

_log = logging.getLogger("coterie.client")

# Seconds for which a program must outlive a dropped client. One that ends sooner has no further use for its locks.
_DELAY = 1.0
# The names of the locks that recipes take begin with this.
_RECIPES = b"coterie/"


def log_dropped_locks(names: Iterable[bytes]) -> None:
    """Name the program's own locks and elections among those of a dropped client, if the program goes on running."""
    own = sorted(name for name in names if not name.startswith(_RECIPES))
    # In a simulated test, a further thread would change the run of a seed.
    if own and not simulated.guards:
        # `Thread.start` would wait, which a destructor must not do. No thread can start once the program ends.
        with contextlib.suppress(RuntimeError):
            _thread.start_new_thread(_log_unless_exiting, (own,))


def _log_unless_exiting(names: list[bytes]) -> None:
    forks.begin_thread()
    forks.wait(threading.Event(), _DELAY)
    # The main thread counts as ended while exit handlers run.
    if any(not thread.daemon and thread.is_alive() for thread in threading.enumerate()):
        _log.warning(
            "a client was garbage collected while it held %s, so other processes can take its place: keep the client "
            "in a variable for as long as you need its locks, and then close it",
            ", ".join(map(shown, names)),
        )
