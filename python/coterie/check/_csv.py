"""Histories from CSV files, as spreadsheets and scripts write them."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterator
from datetime import datetime

from coterie.check._formats import COLUMNS, DEFAULTS, FIELDS, REQUIRED, Record
from coterie.check._times import TimeParser
from coterie.exceptions import ConfigError

Parsers = dict[str, Callable[[str], object]]

OUTCOMES = ("ok", "fail", "unknown")
# Pandas writes 7 as 7.0 in an integer column that has missing values, and other programs write it as 7,0.
WHOLE = re.compile(r"(-?(?:0|[1-9]\d*))(?:[.,]0+)?")
# The words that databases and scripts write for a missing value.
MISSING = {"null", "none", "nan"}
# Spreadsheets write true and false in their user's language.
TRUE = {"true", "wahr", "vrai", "verdadero", "vero"}
FALSE = {"false", "falsch", "faux", "falso"}


def read(text: str) -> Iterator[tuple[str, Record]]:
    """Yield each record of a table with its location. Unknown columns and rows above the header are ignored."""
    rows, columns = _table(text)
    times = TimeParser()
    parsers: Parsers = {"start": times.read, "end": times.read, "operation": str, "outcome": _outcome}
    for line, cells in rows:
        if not any(cell.strip() for cell in cells):
            continue
        record: dict[str, object] = {}
        for name, column in columns.items():
            cell = cells[column].strip() if column < len(cells) else ""
            # In a required column, a word such as "None" is an ordinary value. It may be the name of a process.
            if cell.casefold() in MISSING and name not in REQUIRED:
                cell = ""
            if not cell and name in REQUIRED:
                raise ConfigError(f"line {line}, column {name!r}: the cell is empty")
            try:
                record[name] = parsers.get(name, _value)(cell) if cell else DEFAULTS.get(name)
                if name == "end":
                    _check_seconds(cell, record)
            except ValueError as error:
                raise ConfigError(f"line {line}, column {name!r}: {error}") from None
        yield f"line {line}", record
    # A "," or "." in a time may be a decimal mark or a thousands separator. Decide which only after reading all rows.
    times.check()


def _table(text: str) -> tuple[Iterator[tuple[int, list[str]]], dict[str, int]]:
    """Return the rows below the header with their line numbers, and the index of each column."""
    # Try each separator until one splits some line into the required column titles.
    for separator in ",;\t|":
        reader = csv.reader(text.splitlines(keepends=True), delimiter=separator)
        rows = ((reader.line_num, cells) for cells in reader)
        for _, cells in rows:
            names = [cell.strip().casefold() for cell in cells]
            if set(REQUIRED) <= set(names):
                if twice := [name for name in FIELDS if names.count(name) > 1]:
                    raise ConfigError(f"the table has two columns {twice[0]!r}")
                return rows, {name: names.index(name) for name in FIELDS if name in names}
    raise ConfigError(
        f"no line has the column titles {', '.join(REQUIRED)}; the columns are {', '.join(COLUMNS)}"
    )


def _outcome(cell: str) -> str:
    if cell.casefold() not in OUTCOMES:
        raise ValueError(f"{cell!r} is not an outcome; the outcomes are {', '.join(OUTCOMES)}")
    return cell.casefold()


def _value(cell: str) -> object:
    # Convert only whole numbers. Other numbers stay text, because 1e3 and 1000 may be meant as different values.
    if whole := WHOLE.fullmatch(cell):
        return int(whole[1])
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
