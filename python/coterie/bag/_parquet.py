"""The rows of Parquet files, read and written by pyarrow."""

from __future__ import annotations

import io
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import unquote

from coterie.bag._compression import decompressed
from coterie.bag._storage import Options, opened
from coterie.bag._writing import draft_of

# How many rows become a row group.
_ROWS = 1 << 16


def arrow() -> Any:
    """Return pyarrow, with its module for Parquet."""
    try:
        import pyarrow.parquet  # type: ignore[import-untyped,unused-ignore]  # noqa: PLC0415 - optional
    except ImportError:
        raise ModuleNotFoundError("Parquet files need pyarrow: pip install pyarrow", name="pyarrow") from None
    return pyarrow


def partition_columns(paths: Sequence[str]) -> list[dict[str, Any]]:
    """Return the columns that each file has in the names of its directories, such as ``day=mon``.

    As in pyarrow, a column has integers if all of its values look like them.
    """
    files = []
    for path in paths:
        directories = path.split("://", 1)[-1].partition("::")[0].split("/")[:-1]
        names = list(itertools.takewhile(lambda name: "=" in name, reversed(directories)))
        pairs = (map(unquote, name.split("=", 1)) for name in reversed(names))
        files.append(
            {name: None if value == "__HIVE_DEFAULT_PARTITION__" else value for name, value in pairs}
        )
    texts = {
        name
        for file in files
        for name, value in file.items()
        if value is not None and not re.fullmatch(r"-?\d+", value)
    }
    return [
        {name: value if name in texts or value is None else int(value) for name, value in file.items()}
        for file in files
    ]


def _parquet_file(file: Any, path: str) -> Any:
    file = decompressed(file, "infer", path)
    try:
        # The metadata are at the end.
        return arrow().parquet.ParquetFile(file if file.seekable() else io.BytesIO(file.read()))
    except ValueError as error:
        raise type(error)(f"{path} is cut off, or no Parquet file: {error}") from None


def blocks(path: str, options: Options, size: int) -> list[list[int]]:
    """Divide the row groups of a file into blocks of about `size` bytes without compression."""
    with opened(path, options, 1 << 16) as file:
        metadata = _parquet_file(file, path).metadata
    groups: list[list[int]] = [[]]
    room = size
    for index in range(metadata.num_row_groups):
        if room <= 0:
            groups.append([])
            room = size
        groups[-1].append(index)
        room -= metadata.row_group(index).total_byte_size
    return groups


def records(
    path: str,
    columns: Sequence[str] | None,
    options: Options = None,
    constants: Mapping[str, Any] | None = None,
    groups: list[int] | None = None,
) -> Iterator[dict[str, Any]]:
    """Yield the rows of a file, or of some of its row groups; `constants` are further columns."""
    with opened(path, options, 1 << 16) as file:
        table = _parquet_file(file, path)
        names = table.schema_arrow.names
        constants = {name: value for name, value in (constants or {}).items() if name not in names}
        for column in columns or ():
            if (
                column not in [*names, *constants] and column.split(".")[0] not in names
            ):  # a.b is a field of a
                raise ValueError(f"{path} has no column {column!r}, only {', '.join([*names, *constants])}")
        if columns is not None:
            constants = {name: value for name, value in constants.items() if name in columns}
            columns = [name for name in columns if name not in constants]
        for batch in table.iter_batches(columns=columns, row_groups=groups):
            rows = batch.to_pylist() if batch.num_columns else [{} for _ in range(batch.num_rows)]
            yield from (row | constants for row in rows) if constants else rows


def _batches(rows: Iterable[Any]) -> Iterator[list[Any]]:
    iterator = iter(rows)
    while batch := list(itertools.islice(iterator, _ROWS)):
        if not all(isinstance(row, dict) for row in batch):
            raise TypeError("to_parquet needs elements that are dicts")
        yield batch


def schemas(rows: Iterable[Any]) -> Iterator[Any]:
    """Yield schemas that together have all fields of all rows."""
    return (arrow().schema(arrow().infer_type(batch)) for batch in _batches(rows))


def unified(*parts: Iterable[Any]) -> Any:
    """Return a schema that fits the rows of all partitions."""
    return arrow().unify_schemas([arrow().schema([]), *itertools.chain(*parts)], promote_options="permissive")


def draft(rows: Iterable[Any], path: str, schema: Any, compression: str | None, options: Options) -> str:
    """Write rows to a draft, and return its path."""
    with (
        draft_of(path, options) as (file, name),
        arrow().parquet.ParquetWriter(file, schema, compression=compression) as out,
    ):
        for batch in _batches(rows):
            out.write_table(arrow().Table.from_pylist(batch, schema))
    return name
