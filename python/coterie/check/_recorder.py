"""The recorder of a system's operations."""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable
from typing import Any, Literal, Self, final

from coterie._base import simulated
from coterie._base.system import clocks
from coterie.check._formats import COLUMNS
from coterie.check._history import History, Outcome
from coterie.check._order import with_order
from coterie.exceptions import StoppedError


def _copied(value: Any) -> object:
    """Return a copy of a container, because the recorded system may go on to change it."""
    if type(value) in {list, tuple, set}:
        return type(value)(map(_copied, value))
    if type(value) is dict:
        return {key: _copied(content) for key, content in value.items()}
    return bytes(value) if type(value) is bytearray else value


def _name_of(clock: Callable[[], object]) -> str:
    """Return a name that clocks share if their times can be compared. It is empty for a function of the user's."""
    name = getattr(clock, "__name__", "") if getattr(clock, "__module__", None) == "time" else ""
    if time.get_clock_info("perf_counter").implementation == time.get_clock_info("monotonic").implementation:
        name = name.replace("perf_counter", "monotonic")
    if name and simulated.current.process is not None:
        return f"simulated_{name}"
    if name.startswith("monotonic") and clocks.BOOT_ID.exists():
        return f"{name}_of_boot_{zlib.crc32(clocks.BOOT_ID.read_bytes()):08x}"
    return name


class _RecorderState:
    """The operations of a recorder. Each row has the fields of `Operation`, and the numbers of its start and end."""

    def __init__(self, clock: Callable[[], object]) -> None:
        self.clock = clock
        self.clock_name: str | None = None
        self.lock = threading.Lock()
        self.rows: list[dict[str, Any]] = []
        #: The number of starts and ends so far.
        self.events = 0

    def begin(self, row: dict[str, object]) -> None:
        row["value"] = _copied(row["value"])
        # Only now is it known whether the clock is read in a simulation.
        if self.clock_name is None:
            self.clock_name = _name_of(self.clock)
        # Add the row before the client sends its request, because from then on the operation may take effect.
        row["start"] = self.clock()
        with self.lock:
            self.events += 1
            row.update(start_number=self.events, end_number=0)
            self.rows.append(row)

    def end(self, row: dict[str, object], outcome: Outcome, result: object) -> None:
        # Copy first, because changes to the result after the end of the operation must not be recorded.
        result = _copied(result)
        now = self.clock()
        # Update the row under the lock, so that `history` never sees an outcome without its result and its end.
        with self.lock:
            row.update(result=result, outcome=outcome)
            if outcome != "unknown":
                self.events += 1
                row.update(end=now, end_number=self.events)


@final
class Recording:
    """An operation in progress, with methods that record its outcome. :meth:`Recorder.operation` returns it.

    Examples
    --------
    >>> from coterie import check
    >>> recorder = check.Recorder()
    >>> with recorder.operation("c1", "read") as recording:
    ...     recording.ok(1)
    >>> recorder.history()[0].result
    1
    """

    def __init__(
        self, recorder: _RecorderState, row: dict[str, object], failures: tuple[type[BaseException], ...]
    ) -> None:
        self._recorder = recorder
        self._row = row
        self._failures = failures
        self._state: Literal["new", "open", "ended"] = "new"

    def ok(self, result: object = None) -> None:
        """Record that the operation has returned now.

        Parameters
        ----------
        result : object, optional
            The result that the client received. Lists, sets and dicts are copied.
        """
        self._end("ok", result)

    def fail(self) -> None:
        """Record that the operation was refused: it did not take effect and never will."""
        self._end("fail")

    def unknown(self) -> None:
        """Record that the operation may have taken effect, as after a timeout or a lost connection."""
        self._end("unknown")

    def _end(self, outcome: Outcome, result: object = None) -> None:
        if self._state != "open":
            raise StoppedError(
                f"this operation {'has already ended' if self._state == 'ended' else 'has not begun'}"
            )
        self._state = "ended"
        self._recorder.end(self._row, outcome, result)

    def begin(self) -> Self:
        """Begin the operation without a ``with`` block. It ends with `ok`, `fail` or `unknown`."""
        return self.__enter__()

    def __enter__(self) -> Self:
        if self._state != "new":
            raise StoppedError("this operation has already begun; call recorder.operation() again")
        self._state = "open"
        self._recorder.begin(self._row)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._state == "ended":
            return  # the outcome that was recorded in the block stays
        if kind is None:
            self._end("ok")
        else:
            # If in doubt, record "unknown". A wrong "fail" would make the checker report a false violation.
            self._end("fail" if issubclass(kind, self._failures) else "unknown")

    def __repr__(self) -> str:
        row = self._row
        return f"<Recording of {row['operation']!r} by process {row['process']!r}: {self._state}>"


class Recorder:
    """Records the operations of your own system's clients. Threads may share a recorder.

    Parameters
    ----------
    clock : callable, optional
        Returns the current time; `time.monotonic_ns` by default. All processes that record must use the same
        clock, which must never go backwards. It may stand still, as simulated time does: a recorder keeps the order of
        its calls.
    failures : tuple of exception types, optional
        Exceptions which mean that the operation did not take effect and never will. After any other exception
        the outcome is unknown.

    Examples
    --------
    >>> from coterie import check
    >>> store = {}
    >>> recorder = check.Recorder(failures=(PermissionError,))
    >>> with recorder.operation("c1", "put", key="x", value=1):
    ...     store["x"] = 1
    >>> with recorder.operation("c2", "get", key="x") as recording:
    ...     recording.ok(store["x"])
    >>> check.linearizable(recorder.history(), "key-value").outcome
    'linearizable'
    """

    def __init__(
        self,
        *,
        clock: Callable[[], object] = time.monotonic_ns,
        failures: tuple[type[BaseException], ...] = (),
    ) -> None:
        self._state = _RecorderState(clock)
        self._failures = failures

    def operation(
        self, process: object, operation: str, *, value: object = None, key: object = None
    ) -> Recording:
        """Return a context manager that records one operation, from when the block is entered.

        An exception that leaves the block is raised as usual. If the exception is one of `failures`, the operation has
        failed; otherwise its outcome is unknown. If the block ends without a recorded outcome, the result is None.

        Parameters
        ----------
        process : hashable
            The client that calls the operation.
        operation : str
            The operation's name in the model.
        value : object, optional
            The operation's argument. Lists, sets and dicts are copied.
        key : hashable, optional
            The object that the operation uses.

        Returns
        -------
        Recording
            The context manager, with methods to record the outcome.
        """
        row: dict[str, object] = dict.fromkeys(COLUMNS)
        # The outcome is unknown until the operation ends.
        row.update(process=process, operation=operation, value=value, outcome="unknown", key=key)
        return Recording(self._state, row, self._failures)

    def history(self) -> History:
        """Return the operations so far. Those that are still in progress have an unknown outcome."""
        with self._state.lock:
            rows = self._state.rows
            columns = {name: [row[name] for row in rows] for name in COLUMNS}
            starts = [row["start_number"] for row in rows]
            ends = [row["end_number"] for row in rows]
        return History(with_order(columns, starts, ends, self._state.clock_name or ""))

    def __len__(self) -> int:
        return len(self._state.rows)

    def __repr__(self) -> str:
        return f"Recorder({len(self)} operations)"
