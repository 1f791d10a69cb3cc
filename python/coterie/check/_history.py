"""Operations, and histories of operations."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self, SupportsIndex, TypeAlias, overload

from coterie import _coterie
from coterie.check import _csv, _formats, _jepsen
from coterie.check._order import has_lost_order, in_order
from coterie.exceptions import ConfigError

Outcome: TypeAlias = Literal["ok", "fail", "unknown"]


@dataclass(frozen=True)
class Operation:
    """One operation of a client on an object, with its result and its times.

    Parameters
    ----------
    process : hashable
        The client, thread or process that called the operation.
    operation : str
        The operation's name in the model: ``"read"``, ``"put"``, ``"acquire"``.
    value : object, optional
        The argument of the operation; ``(expected, new)`` for a compare-and-swap.
    result : object, optional
        The result that the client received.
    start, end : int or float or comparable
        When the operation was called and when it returned, by the same clock for all processes. An operation
        of unknown outcome has no end.
    outcome : {"ok", "fail", "unknown"}
        ``"ok"``: the operation returned. ``"fail"``: it did not take effect and never will. ``"unknown"``: it
        may have taken effect, or may still do so, as after a timeout or a lost connection.
    key : hashable, optional
        The object that the operation used. Operations on different objects are independent.
    recorded_order : str, optional
        Set by a :class:`Recorder`. It names the clock and keeps the order of calls that have the same time, so save it
        with the other fields.

    Examples
    --------
    >>> from coterie import check
    >>> check.Operation("c1", "write", 1, start=0.0, end=0.5)
    Operation(process='c1', operation='write', value=1, result=None, start=0.0, end=0.5, outcome='ok', key=None)
    """

    process: Any
    operation: str
    value: Any = None
    result: Any = None
    start: Any = 0
    end: Any = None
    outcome: Outcome = "ok"
    key: Any = None
    recorded_order: str | None = field(default=None, compare=False, repr=False)


class Records(NamedTuple):
    """The operations of a history, as columns and as the compiled table."""

    columns: _formats.Columns
    table: _coterie.CheckHistory
    #: Whether calls count as overlapping although a recorder saw their order.
    has_lost_order: bool
    #: The location of each record in the text from which it was read, such as "line 7".
    locations: Sequence[str] = ()


@contextmanager
def located(locations: Sequence[str]) -> Iterator[None]:
    """In an error about a record, replace the record's index with its location in the source text."""
    try:
        yield
    except ConfigError as error:
        number = re.match(r"record (\d+)", str(error))
        if number is None or not locations:
            raise
        raise ConfigError(f"{locations[int(number[1])]}{str(error)[number.end() :]}") from None


class History(Sequence[Operation]):
    """A sequence of recorded operations, ready to be checked.

    Parameters
    ----------
    operations : iterable, or mapping of lists, or data frame
        :class:`Operation` objects, or tuples or mappings with the same fields; or a table with these columns,
        such as a ``pandas.DataFrame``. Only ``process``, ``operation`` and ``start`` are required.

    Raises
    ------
    ConfigError
        A record is malformed; the message says which and why.

    Notes
    -----
    Values are compared with Python's ``==``, but a list equals a tuple of the same items, and a set a
    frozenset. Times are compared without conversion, so use one clock and one unit; integer nanoseconds are
    compared exactly. Two operations overlap if one starts at the same time at which the other ends, unless one
    :class:`Recorder` has recorded everything that happened at that time. Rounded times can therefore hide a violation.
    The text of a verdict says so if all operations overlap.

    Times that are strings are parsed as numbers or dates. In such a table, an empty cell means that there is no value.
    Because values are compared with ``==``, the values ``1``, ``1.0`` and ``True`` are the same. But a result
    of ``True`` only reports success: it is not taken for a fencing token, a length or the value of a counter.

    Examples
    --------
    >>> from coterie import check
    >>> history = check.History(
    ...     [
    ...         check.Operation("c1", "write", 1, start=0, end=2),
    ...         {"process": "c2", "operation": "read", "result": 1, "start": 1, "end": 3},
    ...         ("c3", "write", 2, None, 4, None, "unknown"),
    ...     ]
    ... )
    >>> history
    History(3 operations)
    >>> print(check.linearizable(history))
    Linearizable: an order explains all 3 operations (register).
    >>> check.History.from_json(history.to_json()) == history
    True
    """

    _records: Records

    def __init__(self, operations: Iterable[object] | Mapping[str, Sequence[object]] | Any) -> None:
        if isinstance(operations, History):
            self._records = records_of(operations)
            return
        is_table = isinstance(operations, Mapping) or hasattr(operations, "columns")
        # Reject a string explicitly: it is iterable, so it would be reported as a malformed first record.
        if isinstance(operations, str) or not (is_table or isinstance(operations, Iterable)):
            raise ConfigError(
                f"expected operations or columns, not {type(operations).__name__}; a text or a file is read with "
                "History.from_csv, from_json or from_jepsen"
            )
        if is_table:
            columns = _formats.columns_of_table(operations)
        else:
            columns = _formats.columns_of_rows(operations, Operation)
        columns = _formats.without_empty_cells(_formats.without_nans(columns))
        starts, ends = in_order(columns["start"], columns["end"], columns.get(_formats.ORDER, ()))
        if starts is not columns["start"]:
            # The Rust core checks this too, but its error message would show the ranks instead of the times.
            for number, (start, end) in enumerate(zip(starts, ends, strict=True)):
                if start is not None and end is not None and end < start:
                    began = columns["start"][number]
                    ended = columns["end"][number]
                    raise ConfigError(f"record {number}: it ends at {ended}, before it starts at {began}")
        numeric = columns | {"start": starts, "end": ends}
        table = _coterie.CheckHistory(*(numeric[name] for name in _formats.COLUMNS))
        self._records = Records(columns, table, has_lost_order(starts, ends, columns.get(_formats.ORDER, ())))

    @classmethod
    def from_json(cls, source: str | os.PathLike[str], *, encoding: str | None = None) -> Self:
        """Read a history from JSON lines or a JSON array. Each object has the fields of :class:`Operation`.

        Parameters
        ----------
        source : str or path
            The text, or the path of a file that contains it.
        encoding : str, optional
            The file's encoding, such as ``"cp1252"``. By default UTF-8, or UTF-16 with a byte-order mark.

        Returns
        -------
        History

        Raises
        ------
        ConfigError
            A line is malformed.
        """
        return cls._of_located(_formats.from_json(_formats.text_of(source, encoding)))

    @classmethod
    def from_csv(cls, source: str | os.PathLike[str], *, encoding: str | None = None) -> Self:
        """Read a table from a CSV file, such as the export of a spreadsheet.

        The titles of the columns are the fields of :class:`Operation`. Other columns are ignored, and so is
        a caption above the titles. The separator may be a comma, a semicolon, a tab or a bar.

        Parameters
        ----------
        source : str or path
            The text, or the path of a file that contains it.
        encoding : str, optional
            The file's encoding, such as ``"cp1252"``. By default UTF-8, or UTF-16 with a byte-order mark.

        Returns
        -------
        History
            Whole numbers are ints, ``true`` and ``false`` are bools, and ``[1, 2]`` is a list; all other
            values are strings. Times are numbers or dates. An empty cell, ``null``, ``None`` or ``NaN`` means that
            there is no value.

        Raises
        ------
        ConfigError
            A column is missing, a row has extra cells, or a number is rounded (``1.7E+12``) or ambiguous (``2,000``).
            The message names the line.

        Examples
        --------
        >>> from coterie import check
        >>> table = '''
        ... Process;Operation;Value;Result;Start;End;Outcome;Host
        ... c1;write;1;;0,0;0,5;OK;web-1
        ... c2;read;;1;0,7;0,9;OK;web-2
        ... '''
        >>> print(check.linearizable(check.History.from_csv(table)))
        Linearizable: an order explains all 2 operations (register).
        """
        return cls._of_located(_csv.read(_formats.text_of(source, encoding)))

    @classmethod
    def _of_located(cls, records: Iterable[tuple[str, _formats.Record]]) -> Self:
        """Create a history whose errors name a record's location in the text, such as "line 7"."""
        by_location = dict(records)
        locations = list(by_location)
        with located(locations):
            history = cls(by_location.values())
        history._records = history._records._replace(locations=locations)
        return history

    @classmethod
    def from_jepsen(
        cls, source: str | os.PathLike[str], *, independent: bool | None = None, encoding: str | None = None
    ) -> Self:
        """Read a Jepsen log: ``jepsen.log``, ``history.txt`` or ``history.edn``.

        Line numbers serve as times. An operation that ends with ``:fail`` did not take effect. However, a swap
        (``:cas``) that fails without an ``:error`` counts as answered, with the result False. After ``:info`` the
        outcome is unknown. The events of ``:nemesis`` are skipped.

        Parameters
        ----------
        source : str or path
            The text, or the path of a file that contains it.
        independent : bool, optional
            Whether values are ``[key value]``, as ``jepsen.independent`` writes them, and each key is a separate
            object. By default this is detected: all values must be pairs, and the values of reads must be ``[key
            nil]``.
        encoding : str, optional
            The file's encoding, such as ``"cp1252"``. By default UTF-8, or UTF-16 with a byte-order mark.

        Returns
        -------
        History

        Raises
        ------
        ConfigError
            A line is malformed.

        Examples
        --------
        >>> from coterie import check
        >>> log = '''
        ... INFO  jepsen.util - 0  :invoke  :cas  [1 2]
        ... INFO  jepsen.util - 0  :fail    :cas  [1 2]
        ... '''
        >>> list(check.History.from_jepsen(log))
        [Operation(process=0, operation='cas', value=(1, 2), result=False, start=2, end=3, outcome='ok', key=None)]
        """
        return cls(_jepsen.read(_formats.text_of(source, encoding), independent))

    def to_json(self, path: str | os.PathLike[str] | None = None) -> str:
        """Return the history with one JSON object per line.

        Parameters
        ----------
        path : path, optional
            A file to write the text to.

        Returns
        -------
        str
            The text. Tuples become lists, which compare equal; sets and bytes are encoded as special objects.

        Raises
        ------
        ConfigError
            A value cannot be written as JSON.
        """
        text = _formats.to_json(self._records.columns)
        if path is not None:
            Path(path).write_text(text, encoding="utf-8")
        return text

    def columns(self) -> dict[str, list[Any]]:
        """Return each field of :class:`Operation` as a list: ``pandas.DataFrame(history.columns())``.

        ``recorded_order`` is left out if no operation has one.
        """
        return {name: list(values) for name, values in self._records.columns.items()}

    def __len__(self) -> int:
        return len(self._records.table)

    @overload
    def __getitem__(self, index: SupportsIndex) -> Operation: ...
    @overload
    def __getitem__(self, index: slice) -> list[Operation]: ...
    def __getitem__(self, index: SupportsIndex | slice) -> Operation | list[Operation]:
        if isinstance(index, slice):
            return [self[position] for position in range(*index.indices(len(self)))]
        return Operation(*(column[index] for column in self._records.columns.values()))

    def __iter__(self) -> Iterator[Operation]:
        return (Operation(*row) for row in zip(*self._records.columns.values(), strict=True))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, History):
            return NotImplemented
        columns = self._records.columns
        other_columns = other._records.columns
        pairs = ((columns[name], other_columns[name]) for name in _formats.COLUMNS)
        return len(self) == len(other) and all(_as_tuples(one) == _as_tuples(two) for one, two in pairs)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"History({len(self)} operations)"

    def __reduce__(self) -> tuple[object, ...]:
        # The compiled table is built again from the columns.
        return type(self), (self._records.columns,)


def records_of(history: History) -> Records:
    """Return the columns and the compiled table of a history."""
    return history._records  # noqa: SLF001 - the package's accessor for this private attribute


def times_in_order(operations: Sequence[Operation]) -> tuple[list[Any], list[Any]]:
    """Return numbers that are ordered like the starts and the ends of some operations."""
    starts = [operation.start for operation in operations]
    ends = [operation.end for operation in operations]
    return in_order(starts, ends, [operation.recorded_order for operation in operations])


def _as_tuples(value: object) -> object:
    """Replace all lists in a value by tuples, because a history treats them as equal."""
    return tuple(map(_as_tuples, value)) if isinstance(value, list | tuple) else value
