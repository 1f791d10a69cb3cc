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
    """Runs calls in order, after the late threads of the same receiver have ended.

    Commits never share a thread, because concurrent ones would then share the participant's thread-local connection.
    """

    def __init__(self, receiver: Hashable) -> None:
        # A thread that is still busy must not keep the program from ending.
        super().__init__(name="coterie-commit", daemon=True)
        self.receiver = receiver
        self._calls: queue.Queue[tuple[Callable[[], Any], Future[Any]] | None] = queue.Queue()
        self._earlier = late_threads(receiver)
        self.start()

    @property
    def is_busy(self) -> bool:
        """Whether a call is running or queued."""
        return self._calls.unfinished_tasks > 0

    def submit(self, call: Callable[[], Any]) -> Future[Any]:
        """Queue a call."""
        future: Future[Any] = Future()
        self._calls.put((call, future))
        return future

    def call(self, call: Callable[[], Any], timeout: float) -> Any:
        """Return the result of a call. If it takes too long, raise `TimeoutError`, and the thread is late from now on."""
        future = self.submit(call)
        try:
            future.exception(timeout)
        except BaseException as error:  # also Ctrl-C
            with lateness_lock:
                _late_threads.add(self)
            if isinstance(error, TimeoutError):
                raise TimeoutError(f"there was no answer within {timeout} seconds") from None
            raise
        return future.result()

    def close(self) -> None:
        """Let the thread end after the queued calls."""
        self._calls.put(None)

    def run(self) -> None:
        while self._earlier:
            self._earlier.pop().join()
        for call, future in iter(self._calls.get, None):
            try:
                result = call()
            except BaseException as error:  # noqa: BLE001 - the caller raises it again
                self._calls.task_done()
                future.set_exception(error)
            else:
                self._calls.task_done()
                future.set_result(result)
        with lateness_lock:
            _late_threads.discard(self)


def late_threads(receiver: Hashable) -> list[MessageThread]:
    """Return the threads that still deliver a receiver's messages, although their commit no longer waits for them."""
    with lateness_lock:
        return [thread for thread in _late_threads if thread.receiver == receiver]


def is_late() -> bool:
    """Return whether a commit has stopped waiting for the current thread."""
    return threading.current_thread() in _late_threads


@atexit.register
def _wait_for_late_threads() -> None:
    """Give late participants a chance to get their "abort"."""
    deadline = time.monotonic() + _EXIT_TIMEOUT
    for thread in _late_threads.copy():
        thread.join(max(deadline - time.monotonic(), 0))
    if any(thread.is_alive() for thread in _late_threads.copy()):
        _log.warning("the program ends while a participant is still busy, so it may never get its 'abort'")
