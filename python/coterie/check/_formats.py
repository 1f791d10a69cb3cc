"""Conversions of histories from and to columns and JSON lines."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from types import NoneType
from typing import Any, cast

from coterie._base.text import decode_text
from coterie.exceptions import ConfigError

COLUMNS = ("process", "operation", "value", "result", "start", "end", "outcome", "key")
#: An optional column, which a recorder adds if its times do not tell the order.
ORDER = "recorded_order"
FIELDS = (*COLUMNS, ORDER)
REQUIRED = ("process", "operation", "start")
#: The operations that take no value, and only return one.
READS = frozenset({"read", "get", "dequeue"})
DEFAULTS: dict[str, object] = {
    "value": None,
    "result": None,
    "end": None,
    "outcome": "ok",
    "key": None,
    ORDER: None,
}

Columns = dict[str, list[Any]]
#: The fields of an operation, by name.
Record = Mapping[str, object]


def text_of(source: str | os.PathLike[str], encoding: str | None) -> str:
    """Return `source` if it is the text of a history, or else the content of the file with this path.

    A string is taken as text if it contains a line break or begins like one of the formats, and otherwise as a path.
    """
    begins = ("{", "[{", "[ {", "({", "#jepsen", "INFO")
    if isinstance(source, str):
        text = source.removeprefix("\ufeff")
        if "\n" in text or "\r" in text or text.lstrip().startswith(begins) or not text:
            return text
    remedy = "pass its encoding, such as encoding='cp1252' for a spreadsheet from Windows in Western Europe"
    return decode_text(Path(source).read_bytes(), source, encoding, remedy)


def lines_of(text: str) -> Iterator[tuple[int, str]]:
    """Yield the lines that are not blank, with their numbers.

    Unlike `str.splitlines`, this splits only at line breaks, because values may contain other separators.
    """
    for number, line in enumerate(re.split(r"\r\n|\r|\n", text), start=1):
        if line.strip():
            yield number, line


def columns_of_rows(rows: Iterable[object], operation: type) -> Columns:
    """Convert rows to columns. A row is an instance of `operation`, a tuple in column order, or a mapping."""
    fields: Callable[[object], Sequence[object]] = attrgetter(*FIELDS)
    columns: Columns = {name: [] for name in FIELDS}
    appends = [columns[name].append for name in FIELDS]
    for number, row in enumerate(rows):
        # Test for the usual case first, because checks against abstract classes are slow, and a history may have
        # millions of rows.
        if type(row) is operation:
            values = fields(row)
        else:
            values = _of_mapping(number, row) if isinstance(row, Mapping) else _of_tuple(number, row)
        for append, value in zip(appends, values, strict=True):
            append(value)
    return _without_empty_order(columns)


def _without_empty_order(columns: Columns) -> Columns:
    return columns if any(columns[ORDER]) else {name: columns[name] for name in COLUMNS}


def _wrong_names(names: Collection[str], kind: str, whole: str) -> str | None:
    """Describe the first unknown or missing name, if any. The names are of a `kind`, "field" or "column"."""
    problems = [f"{name!r} is not a {kind} of {whole}" for name in names if name not in FIELDS]
    problems += [f"the {kind} {name!r} is missing" for name in REQUIRED if name not in names]
    return f"{problems[0]}; the {kind}s are {', '.join(COLUMNS)}" if problems else None


def _of_mapping(number: int, row: Record) -> list[object]:
    if problem := _wrong_names(row, "field", "an operation"):
        raise ConfigError(f"record {number}: {problem}")
    return [row[name] if name in row else DEFAULTS[name] for name in FIELDS]


def _of_tuple(number: int, row: object) -> list[object]:
    if not isinstance(row, Sequence) or isinstance(row, str | bytes):
        raise ConfigError(
            f"record {number}: expected an Operation, a tuple or a mapping, not {type(row).__name__}"
        )
    if not 5 <= len(row) <= len(FIELDS):
        raise ConfigError(
            f"record {number}: a tuple has 5 to {len(COLUMNS)} fields: {', '.join(COLUMNS)}; this has {len(row)}"
        )
    return [*row, *(DEFAULTS[name] for name in FIELDS[len(row) :])]


def columns_of_table(table: Any) -> Columns:
    """Return the columns of a mapping of lists or of a data frame."""
    # After `set_index` or `groupby`, a data frame has some of its columns in the index.
    levels = getattr(getattr(table, "index", None), "names", ())
    if indexed := [name for name in levels if name in FIELDS and name not in table.columns]:
        table = table.reset_index(indexed)
    names = [str(name) for name in (table if isinstance(table, Mapping) else table.columns)]
    if problem := _wrong_names(names, "column", "a history"):
        raise ConfigError(problem)
    columns = {name: _column(name, table[name]) for name in names}
    length = len(columns["process"])
    for name in FIELDS:
        column = columns.setdefault(name, [DEFAULTS.get(name)] * length)
        if len(column) != length:
            raise ConfigError(f"the column {name!r} has {len(column)} rows, and 'process' has {length}")
    # Keep the order of `FIELDS`, because rows are built from the columns by position.
    return _without_empty_order({name: columns[name] for name in FIELDS})


def _column(name: str, column: Iterable[object]) -> list[object]:
    if isinstance(column, list | tuple):
        return list(column)
    # A column of a data frame: convert its scalars to Python objects, and its missing values to None.
    values = column.tolist() if hasattr(column, "tolist") else list(column)
    if name in {"value", "result", "key"}:
        _check_unrounded(name, values)
    return [None if _is_missing(value) else value for value in values]


def without_nans(columns: Columns) -> Columns:
    """Replace NaN, NaT and NA by None, because the rows and lists of a data frame have them for missing values."""
    replaced = {}
    for name, column in columns.items():
        types = set(map(type, column))
        # Beside None, a NaN is a real value, which a model of the user's may understand.
        is_exact = name in {"value", "result"} and NoneType in types
        if is_exact or types <= {NoneType, int, str} or not any(map(_is_missing, column)):
            continue
        if name in {"value", "result", "key"}:
            _check_unrounded(name, column)
        replaced[name] = [None if _is_missing(value) else value for value in column]
    columns = columns | replaced
    if None in columns["end"] and type(first := columns["start"][0]) is int and first >= 2**53:
        _check_unrounded("end", columns["end"])
    return columns


def _check_unrounded(name: str, values: list[object]) -> None:
    # Pandas converts integers to floats if some are missing, so that large ones may become equal.
    if any(type(it) is float and 2**53 <= abs(it) < 2**64 for it in values):
        raise ConfigError(
            f"the column {name!r} has integers that were rounded to floats; create it with dtype=object"
        )


def _is_missing(value: object) -> bool:
    """Return whether a value is NaN, NaT or pandas' NA. Converting ``NA != NA`` to a bool raises `TypeError`."""
    try:
        return bool(value != value)  # noqa: PLR0124 - true only for NaN and NaT
    except TypeError:
        return True
    except ValueError:  # an array
        return False


def without_empty_cells(columns: Columns) -> Columns:
    """In a table of strings, as `csv.DictReader` reads it, replace empty cells by the default values."""
    # Empty strings mean missing values only in a table read as text. In such a table, the times are strings too.
    if not any(isinstance(time, str) for time in columns["start"]):
        return columns
    return {
        name: [DEFAULTS.get(name) if value == "" else value for value in column]
        for name, column in columns.items()
    }


def to_json(columns: Columns) -> str:
    """Return one JSON object per line, without the fields that have their default value."""
    lines = []
    for number, row in enumerate(zip(*columns.values(), strict=True)):
        fields = zip(columns, row, strict=True)
        record = {name: value for name, value in fields if name not in DEFAULTS or value != DEFAULTS[name]}
        try:
            # NaN and Infinity are not JSON, and other programs could not read them.
            lines.append(json.dumps(record, default=_encoded, allow_nan=False))
        except (TypeError, ValueError) as error:
            raise ConfigError(f"record {number} cannot be written as JSON: {error}") from error
    return "".join(f"{line}\n" for line in lines)


def _encoded(value: object) -> dict[str, object]:
    if isinstance(value, set | frozenset):
        # Sort the members, so that equal histories give equal text. Sort by `repr`, because the types may be mixed.
        return {"$set": sorted(value, key=repr)}
    if isinstance(value, bytes):
        return {"$bytes": value.hex()}
    raise TypeError(
        f"values must be None, bool, int, float, str, bytes, list, dict or set, not {type(value).__name__}"
    )


def from_json(text: str) -> Iterator[tuple[str, Record]]:
    """Parse one JSON object per line, or an array of objects. Yield each with its location, such as "line 7"."""
    records: Iterable[tuple[int, object]]
    if text.lstrip().startswith("["):
        unit = "item"
        records = enumerate(cast("list[object]", _parsed(text, "the text is not a JSON array")))
    else:
        unit = "line"
        records = ((number, _parsed(line, f"line {number} is not JSON")) for number, line in lines_of(text))
    for number, record in records:
        if not isinstance(record, dict):
            raise ConfigError(f"{unit} {number} is not a JSON object with the fields of an operation")
        yield f"{unit} {number}", record


def _parsed(text: str, problem: str) -> object:
    try:
        return json.loads(text, object_pairs_hook=_decoded)
    except ValueError as error:
        raise ConfigError(f"{problem}: {error}") from error


def _decoded(pairs: list[tuple[str, object]]) -> object:
    value = dict(pairs)
    if len(value) < len(pairs):
        raise ValueError(f"an object has a name twice: {', '.join(name for name, _ in pairs)}")
    match value:
        case {"$set": list(members), **rest} if not rest:
            # Tuples were written as lists, which cannot be in a set.
            return frozenset(tuple(member) if isinstance(member, list) else member for member in members)
        case {"$bytes": str(digits), **rest} if not rest:
            return bytes.fromhex(digits)
        case _:
            return value
