"""Reads real-world CSV files. If a file is ambiguous, the error names the setting that resolves it."""

from __future__ import annotations

import contextlib
import csv
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from coterie.bag._files import Text, counted_back, cut_with_head, lines
from coterie.bag._tasks import here, warn

if TYPE_CHECKING:
    from _csv import Reader

# The settings of `csv.reader`.
Dialect = dict[str, Any]

_DELIMITERS = ",;\t|"
# The number of lines that are sampled to detect the layout of a file.
_SAMPLE = 100
# The maximum length of a cell. Without a limit, an unclosed quote could pull the rest of the file into memory.
_CELL = 1 << 27


class Format(NamedTuple):
    """The caller's settings for the files."""

    skiprows: int
    fieldnames: list[object] | None
    restkey: object
    restval: object
    dialect: Dialect


class _Layout(NamedTuple):
    names: Sequence[object]
    dialect: Dialect
    #: The lines before the first row.
    header: list[str]


def blocks(text: Text, given: Format, length: int | None, size: int) -> list[tuple[Text, _Layout | None]]:
    """Cut a file into blocks, and return each with its layout. A single block finds its layout when it is read."""
    parts, head = cut_with_head(text, length, size, given.skiprows + _SAMPLE)
    if len(parts) == 1:
        return [(parts[0], None)]
    layout = _layout(head, given, text)
    # The first block must contain the whole header, plus up to 3 bytes for a byte-order mark.
    end = len("".join(layout.header).encode(text.encoding or "utf-8", "replace")) + 3
    later = [part for part in parts if part.start > end]
    first = text._replace(end=later[0].start if later else length, is_last=not later)
    return [(first, layout), *((part, layout._replace(header=[])) for part in later)]


def rows(text: Text, given: Format, layout: _Layout | None = None) -> Iterator[dict[object, object]]:
    """Yield the rows of a file, or of a block, as dicts."""
    source = lines(text)
    if layout is None:
        head = list(itertools.islice(source, given.skiprows + _SAMPLE))
        layout = _layout(head, given, text)
        source = itertools.chain(_recounted(head, text), source)
    names, dialect, header = layout
    width = len(names)
    if list(itertools.islice(source, len(header))) != header:
        raise OSError(f"{text.shown} has another header than when the bag was created: create the bag again")
    for cells in _records(source, dialect, text):
        # Skip a blank line. A line with only delimiters is a record with empty cells.
        if not cells or (len(cells) == 1 < width and not _filled(cells)):
            continue
        row: dict[object, object] = dict(zip(names, cells, strict=False))
        if len(cells) < width:
            row |= dict.fromkeys(names[len(cells) :], given.restval)
        elif len(cells) > width and _filled(cells) > width:
            row[given.restkey] = cells[width:]
        yield row


def _recounted(head: list[str], text: Text) -> Iterator[str]:
    """Yield lines that were read ahead, tracking the position so that an error still names the right line."""
    unread = iter(head)
    location = here.location
    here.location = counted_back(text, len(head), unread)
    yield from unread
    here.location = location


def _reader(source: Iterable[str], dialect: Dialect) -> Reader:
    csv.field_size_limit(max(csv.field_size_limit(), _CELL))
    return csv.reader(source, **dialect)


def _records(source: Iterable[str], dialect: Dialect, text: Text) -> Iterator[list[str]]:
    """Yield the cells of each row. Raise an error if an unclosed quote swallows the following rows."""
    taken: list[str] = []
    # Append a blank line, so that even a quote left open in the last line makes a multi-line row for the check below.
    for cells in _reader(itertools.filterfalse(taken.append, itertools.chain(source, ["\n"])), dialect):
        # Parse a row strictly only if it spans several lines. A stray quote in a single-line row, as in
        # `"12" pizza`, does not cause data loss.
        if len(taken) > 1:
            try:
                next(_reader(taken, {"strict": True} | dialect))
            except csv.Error:
                blocks = "" if text.end is None else "; if cells have line breaks, leave out blocksize="
                raise csv.Error(
                    f"{text.shown} has a quote that is not closed, in the row that starts with {taken[0][:60]!r}: close it, or "
                    f"set quoting=csv.QUOTE_NONE{blocks}"
                ) from None
        taken.clear()
        yield cells


def _layout(head: list[str], given: Format, text: Text) -> _Layout:
    """Find the delimiter and the names of the columns in the first lines of a file."""
    start = given.skiprows
    dialect = given.dialect
    path = text.shown
    # Excel declares the delimiter in a first line such as `sep=;`.
    if head and (named := re.fullmatch(r'"?sep=(.)"?\1*\s*', head[0], re.IGNORECASE)):
        start = max(start, 1)
        dialect = {"delimiter": named[1]} | dialect
    is_known = dialect.keys() & {"delimiter", "dialect"} or len(given.fieldnames or "..") == 1
    guesses = [dialect | {"delimiter": each} for each in _DELIMITERS if each not in dialect.values()]
    tables = [_Table(head[start:], choice) for choice in ([dialect] if is_known else guesses)]
    # In a tie, the first delimiter wins, which is the comma.
    table = max(tables, key=_Table.score)
    if given.fieldnames is not None:
        width = len(given.fieldnames)
        fitting = max(
            tables, key=lambda each: max(each.count(width), len(each.rows) // 2 if each is tables[0] else 0)
        )
        return _Layout(_distinct(given.fieldnames, path), fitting.dialect, head[:start])
    _check_doubts(table, tables, given, start, path)
    list(_records(head[start : start + table.header_end], table.dialect, text))  # checks the header's quotes
    names = table.rows[0] if table.rows else []
    # Drop trailing empty columns, which spreadsheets often save.
    names = names[: max(map(_filled, table.rows), default=0)]
    return _Layout(_distinct(names, path), table.dialect, head[: start + table.header_end])


def _check_doubts(table: _Table, tables: list[_Table], given: Format, start: int, path: str) -> None:
    """Raise an error if the file may start with a title, or may use a different delimiter.

    Warn instead of raising if the file also makes sense the way `csv.DictReader` reads it.
    """
    is_default = table is tables[0] and start == given.skiprows
    is_regular = table.count(table.width) == len(table.rows)
    for other in tables:
        fits_all = other.width > 1 and other.count(other.width) == len(other.rows) > 1
        if other is not table and (fits_all or other.score() == table.score() > 1):
            both = [each.dialect["delimiter"] for each in (table, other)]
            doubt = f"the cells of {path} may be separated by {both[0]!r} or by {both[1]!r}: set delimiter="
            makes_sense = is_regular or not fits_all
        elif given.restkey is None and (line := other.header_behind_title(table)) is not None:
            doubt = (
                f"the first row of {path} has fewer cells than those from line {start + line + 1} on: if it is a title, set "
                f"skiprows={start + line}; if it is the header, set delimiter= and restkey=, or fieldnames="
            )
            makes_sense = len(tables) == 1 or (_filled(table.rows[0]) > 1 if other is table else is_regular)
        else:
            continue
        if not (is_default and makes_sense):
            raise csv.Error(doubt)
        warn(doubt)
        return


class _Table:
    """The first non-empty rows of a file, parsed with one candidate dialect."""

    def __init__(self, head: list[str], dialect: Dialect) -> None:
        self.dialect = dialect
        self.header_end = len(head)
        self.rows: list[list[str]] = []
        # The line on which each row starts.
        self.starts: list[int] = []
        reader = _reader(head, dialect)
        start = 0
        # Ignore errors, because the sample may end inside quotes. Real errors are raised later, when the rows are read.
        with contextlib.suppress(csv.Error, ValueError):
            for cells in reader:
                if _filled(cells):
                    self.header_end = self.header_end if self.rows else reader.line_num
                    self.rows.append(cells)
                    self.starts.append(start)
                start = reader.line_num
        self.width = len(self.rows[0]) if self.rows else 0

    def count(self, width: int) -> int:
        """Return the number of rows that have `width` cells."""
        return sum(len(cells) == width for cells in self.rows)

    def score(self) -> int:
        """Return how many rows fit the header; 0 if the delimiter splits no row, or only the header."""
        divides = self.width > 1 and (len(self.rows) == 1 or self.count(1) < len(self.rows) - 1)
        return self.count(self.width) if divides else 0

    def header_behind_title(self, chosen: _Table) -> int | None:
        """Return the line of the likely header after a title, or None.

        From that line on, most rows are wider than the first row.
        """
        widths = list(map(_filled, self.rows))
        usual, count = max(Counter(widths[1:]).items(), key=lambda pair: pair[::-1], default=(0, 0))
        if usual <= 1:
            # Most rows have one cell, so a long title may precede a short table. Look for the table at the end.
            wide = len(list(itertools.takewhile(lambda width: width > 1, reversed(widths))))
            return self.starts[-wide] if wide > 1 and chosen.width == 1 else None
        line = self.starts[widths.index(usual)]
        if self is chosen:
            # A title row is either narrower than the usual row, or has one filled cell (spreadsheets pad the rest).
            return line if usual > self.width or widths[0] == 1 else None
        # `chosen` may have guessed its delimiter from a title row, while the real header uses this table's delimiter.
        is_one_cell = line in chosen.starts and _filled(chosen.rows[chosen.starts.index(line)]) == 1
        return line if is_one_cell and usual > widths[0] and count > max(1, len(widths) / 3) else None


def _filled(cells: Sequence[object]) -> int:
    """Return the number of cells up to the last one that is not empty."""
    return next((count for count in range(len(cells), 0, -1) if str(cells[count - 1]).strip()), 0)


def _distinct(names: Sequence[object], path: str) -> Sequence[object]:
    for name, count in Counter(names).items():
        if count > 1:
            raise csv.Error(
                f"{path} has {count} columns named {name!r}: name them with fieldnames=[…] and skiprows=1, or leave out a "
                "title with skiprows="
            )
    return names
