"""Tells the client, its recipes and the checker whether they run in a simulated test."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Generic, Protocol, TypeVar

_T = TypeVar("_T")


class SimulatedProcess(Protocol):
    """An actor's process, from its start to its exit or crash; or the test itself."""

    #: This process's own values of `PerProcess` objects.
    values: dict[object, Any]

    def connect(
        self,
        kind: Callable[[str, Any, float], _T],
        adapt: Callable[[Any, float], Any],
        options: dict[str, Any],
    ) -> _T:
        """Return a new client of the simulated cluster."""

    def alarm(self, seconds: float, error: BaseException) -> AbstractContextManager[None]:
        """Raise `error` in a ``with`` block after some simulated seconds."""

    def note(self, text: str) -> None:
        """Add a sentence to the report of a failure."""

    def make_interruptible(self, function: Callable[..., object]) -> None:
        """Let faults strike between the statements of a function, when the calling thread runs it."""

    def trace_task(self, function: Callable[..., object]) -> None:
        """Let the systematic search interrupt a task's function, which the calling thread is about to run."""

    def note_try(self, job: str, task: str, error: Exception | None) -> None:
        """Note that the try of a job has ended, perhaps with an error."""

    def note_read_failure(self, job: str) -> None:
        """Note that the application has learned of a job's failure."""


class _Current(threading.local):
    process: SimulatedProcess | None = None


#: Its attribute `process` is the simulated process of the calling thread, if there is one.
current = _Current()
#: While a simulated test runs, this holds a function that raises an error in a real thread that works for the test.
guards: list[Callable[[], None]] = []
#: For each simulated test that is running, the innermost last: whether the histories that it has checked were empty.
history_checks: list[set[bool]] = []
#: The warning about a history in which no operation has completed.
EMPTY_HISTORY = (
    "the history has no operations, or only failed ones and ones of unknown outcome, so the check proves "
    "nothing; make sure that the system answered, and that the history was recorded and exported"
)


def note_read_failure(job: str) -> None:
    """Tell a simulated test that it has learned of a job's failure, so that it does not fail for it."""
    if current.process is not None:
        current.process.note_read_failure(job)


class PerProcess(Generic[_T]):
    """A value that simulated processes must not share, although they share the module that holds it."""

    def __init__(self, make: Callable[[], _T]) -> None:
        self._make = make
        self._value = make()

    def get(self) -> _T:
        """Return the value of the calling process."""
        if (process := current.process) is None:
            return self._value
        if self not in process.values:
            process.values[self] = self._make()
        value: _T = process.values[self]
        return value
