"""The thread in which one participant gets the messages of one atomic commit."""

from __future__ import annotations

import atexit
import logging
import queue
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from typing import Any

_log = logging.getLogger("coterie.commit")

# Seconds that an exiting program waits for late threads.
_EXIT_TIMEOUT = 5.0

#: No thread becomes late while this lock is held.
lateness_lock = threading.Lock()
_late_threads: set[MessageThread] = set()


class MessageThread(threading.Thread):
    """Runs calls in order.

    Commits never share a thread, because concurrent ones would then share the participant's thread-local connection.
    """

    def __init__(self, receiver: Hashable, timeout: float) -> None:
        # A thread that is still busy must not keep the program from ending.
        super().__init__(name="coterie-commit", daemon=True)
        self.receiver = receiver
        self.timeout = timeout
        #: Whether an "abort" is queued behind a late call.
        self.owes_abort = False
        #: Whether a later commit has waited for this thread in vain.
        self.is_lost = False
        # The garbage collector may call `close`, and only this queue is reentrant.
        self._calls: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()
        self._submitted = self._finished = 0
        self.start()

    @property
    def is_busy(self) -> bool:
        """Whether a call is running or queued."""
        return self._finished < self._submitted

    @property
    def is_late(self) -> bool:
        """Whether its commit has stopped waiting for a call."""
        return self in _late_threads

    def submit(self, call: Callable[[], Any]) -> Future[Any]:
        """Queue a call."""
        future: Future[Any] = Future()
        self._submitted += 1
        self._calls.put((call, future))
        return future

    def call(self, call: Callable[[], Any]) -> Any:
        """Return the result of a call. If it takes too long, raise `TimeoutError`, and the thread is late from now on."""
        future = self.submit(call)
        try:
            future.exception(self.timeout)
        except BaseException as error:  # also Ctrl-C
            with lateness_lock:
                _late_threads.add(self)
            if isinstance(error, TimeoutError):
                raise TimeoutError(f"there was no answer within {self.timeout} seconds") from None
            raise
        return future.result()

    def close(self) -> None:
        """Let the thread end after the queued calls."""
        self._calls.put(None)

    def run(self) -> None:
        for call, future in iter(self._calls.get, None):
            try:
                result = call()
            except BaseException as error:  # noqa: BLE001 - the caller raises it again
                self._finished += 1
                future.set_exception(error)
            else:
                self._finished += 1
                future.set_result(result)
            del call, future  # an idle thread must not keep its commit alive
        with lateness_lock:
            _late_threads.discard(self)


def wait_for_late_threads(receiver: Hashable, timeout: float | None) -> bool:
    """Wait for a receiver's messages of earlier commits, each only once. Return whether an "abort" is still missing."""
    with lateness_lock:
        threads = [thread for thread in _late_threads if thread.receiver == receiver and not thread.is_lost]
    for thread in threads:
        thread.join(timeout or thread.timeout)
        thread.is_lost = thread.is_alive()
    return any(thread.is_lost and thread.owes_abort for thread in threads)


def is_late() -> bool:
    """Return whether a commit has stopped waiting for the current thread."""
    return threading.current_thread() in _late_threads


@atexit.register
def _wait_at_exit() -> None:
    """Give late participants a chance to get their "abort"."""
    deadline = time.monotonic() + _EXIT_TIMEOUT
    threads = [thread for thread in _late_threads.copy() if not thread.is_lost]
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    if any(thread.is_alive() for thread in threads):
        _log.warning("the program ends while a participant is still busy, so it may never get the decision")
