"""The rows of Parquet files, read and written by pyarrow."""

from __future__ import annotations

import datetime as dt
import io
import itertools
import math
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import unquote

from coterie._base.address import without_password
from coterie._base.contexts import contextmanager
from coterie.bag._casts import check_unit
from coterie.bag._compression import decompressed, without_ending
from coterie.bag._drafts import draft_of
from coterie.bag._storage import Options, opened

if TYPE_CHECKING:
    from pyarrow import DataType, Schema
    from pyarrow.parquet import ParquetFile

Row = dict[str, object]

# The number of rows in a row group.
_ROWS = 1 << 16
# How many bytes are requested first from the end of a remote file, where its metadata is. That may be the whole file.
_TAIL = 1 << 18
_MAGIC = b"PAR1"
# The largest numbers that do not round to infinity.
_FLOAT_MAX = {"halffloat": 65519.99, "float": 3.4028235677973366e38}
_LAST_DAY = (dt.date.max - dt.date(1970, 1, 1)).days
_NULL = "__HIVE_DEFAULT_PARTITION__"


def arrow() -> Any:
    """Return pyarrow, with its module for Parquet."""
    try:
        import pyarrow.parquet  # type: ignore[import-untyped,unused-ignore]  # optional
    except ImportError:
        raise ModuleNotFoundError("Parquet files need pyarrow: pip install pyarrow", name="pyarrow") from None
    return pyarrow


def partition_columns(paths: Sequence[str]) -> list[Row]:
    """Return the columns that each file has in the names of its directories, such as ``day=mon``.

    A column holds integers if all its values are written the way Python prints integers. For example, 01234 is a
    string.
    """
    files = []
    for path in paths:
        directories = path.split("://", 1)[-1].partition("::")[0].split("/")[:-1]
        names = list(itertools.takewhile(lambda name: "=" in name, reversed(directories)))
        pairs = (map(unquote, name.split("=", 1)) for name in reversed(names))
        files.append({name: None if value == _NULL else value for name, value in pairs})
    given = [(name, value) for file in files for name, value in file.items() if value is not None]
    texts = {name for name, value in given if not re.fullmatch(r"0|-?[1-9][0-9]*", value)}
    return [
        {name: value if name in texts or value is None else int(value) for name, value in file.items()}
        for file in files
    ]


def _tail(length: int | None) -> range:
    """Return the offsets to read first in a file that had this length when it was listed."""
    return range(_TAIL) if length is None else range(max(0, length - _TAIL), length + 1)


def _is_plain(file: IO[bytes], path: str) -> bool:
    """Return whether the name and the end of a file show that it is not compressed. Its start would cost a request."""
    if not file.seekable() or without_ending(path) != path:
        return False
    file.seek(max(0, file.seek(0, os.SEEK_END) - len(_MAGIC)))
    ending = file.read(len(_MAGIC))
    file.seek(0)
    return ending == _MAGIC


def _parquet_file(file: IO[bytes], path: str) -> ParquetFile:
    file = file if _is_plain(file, path) else decompressed(file, "infer", path)
    try:
        # Parquet metadata is at the end of the file, so a file that is not seekable is read into memory.
        return arrow().parquet.ParquetFile(file if file.seekable() else io.BytesIO(file.read()))
    except ValueError as error:
        raise type(error)(
            f"{without_password(path)} is truncated, or is not a Parquet file: {error}"
        ) from None


def blocks(path: str, options: Options, length: int | None, size: int) -> list[slice]:
    """Divide the row groups of a file of `length` bytes into blocks of about `size` uncompressed bytes."""
    with opened(path, options, _tail(length)) as file:
        metadata = _parquet_file(file, path).metadata
    starts = [0]
    room = size
    for index in range(metadata.num_row_groups):
        if room <= 0:
            starts.append(index)
            room = size
        room -= metadata.row_group(index).total_byte_size
    # The last block is open-ended, because the file may be replaced by a larger one before it is read.
    return list(map(slice, starts, [*starts[1:], None]))


def records(
    path: str,
    columns: Sequence[str] | None,
    options: Options = None,
    constants: Mapping[str, object] | None = None,
    groups: slice | None = None,
    length: int | None = None,
) -> Iterator[Row]:
    """Yield the rows of a file, or of some of its row groups. `constants` are extra columns to add to each row."""
    with opened(path, options, _tail(length)) as file:
        table = _parquet_file(file, path)
        counted = _range_indices(table.schema_arrow)
        names = [*table.schema_arrow.names, *counted]
        constants = {name: value for name, value in (constants or {}).items() if name not in names}
        for column in columns or ():
            # A name such as `a.b` refers to the field `b` of the column `a`.
            if column not in [*names, *constants] and column.split(".")[0] not in names:
                raise ValueError(
                    f"{without_password(path)} has no column {column!r}, only {', '.join([*names, *constants])}"
                )
        if columns is not None:
            constants = {name: value for name, value in constants.items() if name in columns}
            counted = {name: values for name, values in counted.items() if name in columns}
            columns = [name for name in columns if name not in constants and name not in counted]
        indices = None if groups is None else list(range(table.num_row_groups)[groups])
        first = sum(table.metadata.row_group(index).num_rows for index in range(indices[0] if indices else 0))
        for batch in table.iter_batches(columns=columns, row_groups=indices):
            rows = batch.to_pylist() if batch.num_columns else [{} for _ in range(batch.num_rows)]
            for name, values in counted.items():
                rows = [row | {name: value} for row, value in zip(rows, values[first:], strict=False)]
            first += len(rows)
            yield from (row | constants for row in rows) if constants else rows


def _range_indices(schema: Schema) -> dict[str, range]:
    """Return the values of each named `RangeIndex`, which pandas stores in the metadata instead of a column."""
    indices = (schema.pandas_metadata or {}).get("index_columns", ())
    named = [each for each in indices if isinstance(each, dict) and each["name"] not in (None, *schema.names)]
    return {index["name"]: range(index["start"], index["stop"], index["step"]) for index in named}


def _batches(rows: Iterable[Row]) -> Iterator[list[Row]]:
    iterator = iter(rows)
    while batch := list(itertools.islice(iterator, _ROWS)):
        if not all(isinstance(row, dict) for row in batch):
            raise TypeError("to_parquet needs elements that are dicts")
        yield batch


def schemas(rows: Iterable[Row]) -> Iterator[Schema]:
    """Infer a schema from each batch of rows. It has every field that occurs in the batch."""
    for batch in _batches(rows):
        types = {}
        for name in dict.fromkeys(itertools.chain.from_iterable(batch)):
            with _naming(name):
                types[name] = arrow().infer_type([row.get(name) for row in batch])
        yield arrow().schema(types)


@contextmanager
def _naming(column: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, TypeError, OverflowError) as error:
        error.add_note(
            f"This is in the column {column!r}: convert its values, or give it a type with schema=."
        )
        raise


def _check_kinds(values: list[Any], has_integers: bool, kind: DataType) -> None:
    """Refuse values that pyarrow would silently turn into something else."""
    types = arrow().types
    if types.is_temporal(kind) and values and has_integers:
        raise ValueError(f"integers are mixed with values such as {values[0]!r}, and would become {kind}")
    if hasattr(kind, "value_field") and any(isinstance(value, (str, bytes)) for value in values):
        raise ValueError(f"as {kind}, a string would become a list of its characters")
    if (limit := _FLOAT_MAX.get(str(kind))) and any(limit < abs(float(value)) < math.inf for value in values):
        raise ValueError(f"as {kind}, a number would become infinite")


def _check_counts(values: list[Any], kind: DataType) -> None:
    """Refuse numbers in a date column that cannot be counts of its unit."""
    types = arrow().types
    if types.is_timestamp(kind) or types.is_date64(kind):
        check_unit(values, getattr(kind, "unit", "ms"), f"as {kind}")
    elif types.is_date32(kind) and any(type(value) is int and value > _LAST_DAY for value in values):
        raise ValueError(f"as {kind}, a number counts days since 1970, and would be after the year 9999")


def _check_exact(values: Iterable[Any], kind: DataType) -> None:
    """Refuse values that pyarrow would silently truncate, such as 1.7 as an integer, or a time as a date."""
    types = arrow().types
    given = [value for value in values if value is not None]
    _check_counts(given, kind)
    # Other integers need no check, because pyarrow either stores them exactly or rejects them.
    values = [value for value in given if type(value) is not int]
    _check_kinds(values, len(values) < len(given), kind)
    if types.is_struct(kind):
        for index, field in enumerate(kind):
            cells = (
                value[index] if isinstance(value, tuple) else dict(value).get(field.name) for value in values
            )
            _check_exact(cells, field.type)
    elif types.is_map(kind):
        _check_exact((key for value in values for key in dict(value)), kind.key_type)
        _check_exact((item for value in values for item in dict(value).values()), kind.item_type)
    elif types.is_dictionary(kind):
        _check_exact(given, kind.value_type)
    elif hasattr(kind, "value_field"):
        _check_exact(itertools.chain.from_iterable(values), kind.value_type)
    elif types.is_integer(kind) or types.is_temporal(kind):
        for value, stored in zip(values, arrow().array(values, kind).to_pylist(), strict=True):
            if not _is_exact(value, stored):
                raise ValueError(f"as {kind}, {value!r} would become {stored!r}")


def _is_exact(value: object, stored: object) -> bool:
    if isinstance(value, dt.datetime) and isinstance(stored, dt.datetime):
        # Subtract instead of comparing. During the hour that repeats when clocks change, times in different zones
        # never compare equal.
        return (value.tzinfo is None) == (stored.tzinfo is None) and not value - stored
    if isinstance(value, dt.datetime):
        return value.time() == dt.time()
    return stored is None or value == stored


def unified(*parts: Iterable[Schema]) -> Schema:
    """Return a schema that fits the rows of all partitions."""
    return arrow().unify_schemas([arrow().schema([]), *itertools.chain(*parts)], promote_options="permissive")


def draft(rows: Iterable[Row], path: str, schema: Schema, compression: str | None, options: Options) -> str:
    """Write rows to a draft (a temporary file), and return the draft's path."""
    with (
        draft_of(path, options) as (file, name),
        arrow().parquet.ParquetWriter(file, schema, compression=compression) as out,
    ):
        for batch in _batches(rows):
            columns = []
            for field in schema:
                with _naming(field.name):
                    values = [row.get(field.name) for row in batch]
                    columns.append(arrow().array(values, field.type))
                    _check_exact(values, field.type)
            out.write_table(arrow().Table.from_arrays(columns, schema=schema))
    return name
