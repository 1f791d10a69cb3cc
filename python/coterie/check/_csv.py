"""Histories from CSV files, as spreadsheets and scripts write them."""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Callable, Iterator
from datetime import datetime

from coterie.check._formats import COLUMNS, DEFAULTS, FIELDS, READS, REQUIRED, Record
from coterie.check._times import THOUSANDS, TimeParser, below_microseconds
from coterie.exceptions import ConfigError

#: The number of a row's last line, and its cells.
Row = tuple[int, list[str]]

OUTCOMES = ("ok", "fail", "unknown")
# Pandas writes 7 as 7.0 in an integer column that has missing values, and other programs write it as 7,0.
WHOLE = re.compile(r"(-?(?:0|[1-9]\d*))(?:[.,]0+)?")
# Spreadsheets save a long number as 1.7E+18, without its last digits.
ROUNDED = re.compile(r"-?\d(?:[.,]\d+)?E\+\d\d")
# The words that databases and scripts write for a missing value.
MISSING = {"null", "none", "nan"}
# Spreadsheets write true and false in their user's language.
TRUE = {"true", "wahr", "vrai", "verdadero", "vero"}
FALSE = {"false", "falsch", "faux", "falso"}


def read(text: str) -> Iterator[tuple[str, Record]]:
    """Yield each record of a table with its location. Unknown columns and a caption above the header are ignored."""
    above, titles, rows = _table(text)
    if lines := [line for line, cells in above if _is_record((line, cells), titles)]:
        raise ConfigError(
            f"line {lines[0]} is an operation above the column titles; move the titles to the top"
        )
    times = TimeParser()
    shortest = min((len(cells) for _, cells in rows), default=0)
    for line, cells in rows:
        # A separator may end every row. In only some rows, it shows that a cell was split, as 2,000 is.
        if any(cells[len(titles) :]) or len(cells) > max(len(titles), shortest):
            raise ConfigError(
                f"line {line} has {len(cells)} cells for {len(titles)} column titles; "
                "quote each cell that contains the separator, or give each column a title"
            )
        _check_unread(line, cells, titles)
        yield f"line {line}", _record((line, cells), titles, times)
    # A "," or "." may be a decimal mark or a thousands separator. Decide which only after reading all rows.
    times.check()
    _check_thousands(rows, titles)


def _table(text: str) -> tuple[list[Row], list[str], list[Row]]:
    """Return the rows above the header, the column titles, and the rows below that are not blank."""
    # Try each separator until one splits some line into the required column titles.
    for separator in ",;\t|":
        # Aligned columns have spaces after closing quotes, which the strict reader would refuse.
        quoted = rf'((?:^|[\r\n{separator}]) *"(?:[^"]|"")*+") *'
        stream = io.StringIO(re.sub(quoted, r"\1", text), newline="")
        above: list[Row] = []
        for line, cells in _rows(stream, separator, 0):
            titles = [cell.casefold() for cell in cells]
            if set(REQUIRED) <= set(titles):
                if twice := [name for name in FIELDS if titles.count(name) > 1]:
                    raise ConfigError(f"the table has two columns {twice[0]!r}")
                return above, titles, list(_rows(stream, separator, line))
            above.append((line, cells))
    raise ConfigError(
        f"no line has the column titles {', '.join(REQUIRED)}; the columns are {', '.join(COLUMNS)}"
    )


def _rows(stream: io.StringIO, separator: str, header: int) -> Iterator[Row]:
    """Yield the rows that are not blank. `header` is the header's line number, or 0 during the search for it."""
    # Without `strict`, a quote that is not closed would swallow all later rows.
    reader = csv.reader(stream, delimiter=separator, skipinitialspace=True, strict=header > 0)
    line = header
    try:
        for row in reader:
            line = header + reader.line_num
            if any(cells := [cell.strip() for cell in row]):
                yield line, cells
    except csv.Error as error:
        if header:
            raise ConfigError(f"line {line + 1} is not CSV ({error}); check its quotes") from None


def _record(row: Row, titles: list[str], times: TimeParser) -> Record:
    def time(cell: str) -> object:
        parsed = times.read(cell)
        return cell if isinstance(parsed, datetime) and below_microseconds(cell) else parsed

    line, cells = row
    parsers: dict[str, Callable[[str], object]] = {
        "start": time,
        "end": time,
        "operation": str,
        "outcome": _outcome,
    }
    by_title = dict(zip(titles, cells, strict=False))
    record: dict[str, object] = {}
    for name in FIELDS:
        cell = by_title.get(name, "")
        # In a required column, a word such as "None" is an ordinary value. It may be the name of a process.
        if cell.casefold() in MISSING and name not in REQUIRED:
            cell = ""
        if not cell and name in REQUIRED:
            raise ConfigError(f"line {line}, column {name!r}: the cell is empty")
        try:
            record[name] = parsers.get(name, _value)(cell) if cell else DEFAULTS[name]
            if name == "end":
                _check_seconds(cell, record)
        except ValueError as error:
            raise ConfigError(f"line {line}, column {name!r}: {error}") from None
    return record


def _is_record(row: Row, titles: list[str]) -> bool:
    try:
        _record(row, titles, TimeParser())
    except ConfigError:
        return False
    return True


def _check_unread(line: int, cells: list[str], titles: list[str]) -> None:
    """Raise an error if the table lacks a column that this row needs, and may have it under another title."""
    row = list(zip(titles, cells, strict=False))
    unread = [(title, cell) for title, cell in row if cell and title not in FIELDS]
    if "result" not in titles and dict(row).get("operation") in READS and (unread or dict(row).get("value")):
        raise ConfigError(f"line {line} is a read, but no column has the title 'result'; rename or add one")
    for title, cell in unread:
        if "outcome" not in titles and cell.casefold() in {"fail", "unknown"}:
            raise ConfigError(
                f"line {line}, column {title!r}: {cell!r} would be ignored; rename the column to 'outcome', or add one"
            )


def _check_thousands(rows: list[Row], titles: list[str]) -> None:
    """Raise an error for a value such as 2,000, and for one such as 2,500 if the table also has 2500."""
    columns = [column for column, title in enumerate(titles) if title in {"value", "result", "key"}]
    lines = {
        cells[column]: line for line, cells in reversed(rows) for column in columns if column < len(cells)
    }
    for cell in filter(THOUSANDS.fullmatch, lines):
        digits = re.sub("[.,]", "", cell)
        if WHOLE.fullmatch(cell) or digits in lines:
            raise ConfigError(
                f"line {lines[cell]}: {cell!r} may or may not mean {digits}; "
                "save whole numbers without separators of thousands and without decimals"
            )


def _outcome(cell: str) -> str:
    if cell.casefold() not in OUTCOMES:
        raise ValueError(f"{cell!r} is not an outcome; the outcomes are {', '.join(OUTCOMES)}")
    return cell.casefold()


def _value(cell: str) -> object:
    # Convert only whole numbers. Other numbers stay text, because 1e3 and 1000 may be meant as different values.
    if whole := WHOLE.fullmatch(cell):
        return int(whole[1])
    if ROUNDED.fullmatch(cell):
        raise ValueError(f"{cell!r} was rounded; save the numbers with all their digits")
    if cell.casefold() in TRUE | FALSE:
        return cell.casefold() in TRUE
    if not cell.startswith("["):
        return cell
    try:
        return json.loads(cell)
    except ValueError:
        raise ValueError(f"{cell!r} is not a list in JSON, such as [1, 2]") from None


def _check_seconds(cell: str, record: Record) -> None:
    """Raise an error if an operation took no time because its times were cut to minutes. `cell` is its end."""
    if cell.count(":") < 2 and isinstance(record["end"], datetime) and record["start"] == record["end"]:
        raise ValueError(
            f"{cell!r} equals the start time, because the seconds are missing; save the times with all their digits"
        )
