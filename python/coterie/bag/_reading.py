"""Functions that make bags of files."""

from __future__ import annotations

import csv
import json
from collections.abc import Iterator, Mapping, Sequence
from operator import methodcaller
from typing import Any

from coterie._base.sizes import parse_bytes
from coterie.bag import _files
from coterie.bag._bag import Bag
from coterie.bag._known import Lines
from coterie.bag._plans import positive
from coterie.bag._tasks import call
from coterie.exceptions import ConfigError

__all__ = ["read_csv", "read_json", "read_parquet", "read_text"]


def read_text(
    urlpath: _files.Paths,
    blocksize: float | str | None = None,
    compression: str | None = "infer",
    encoding: str | None = None,
    errors: str = "strict",
    linedelimiter: str | None = None,
    collection: bool = True,
    storage_options: Mapping[str, Any] | None = None,
    files_per_partition: int | None = None,
    include_path: bool = False,
) -> Any:
    r"""Make a bag of the lines of text files, each with its end, as Python's own files give them.

    Parameters
    ----------
    urlpath : path or list of paths
        Paths and patterns: ``"logs/*.gz"``. Paths with a scheme, such as ``s3://``, need fsspec and take `storage_options`.
    blocksize : int or str, optional
        Cuts larger files into partitions of about this size, ``"64 MiB"``, at the ends of lines. By default each file is a
        partition.
    compression : {"infer", "gzip", "bz2", "xz", "zstd", None}
        By default it is recognized by the first bytes of a file, whatever its name.
    encoding : str, optional
        By default UTF-8, or what a byte-order mark says.
    errors : str
        What to do with bytes that are not in the encoding, as in `open`: ``"replace"``.
    linedelimiter : str, optional
        Where lines end. By default at ``\n``, ``\r\n`` and ``\r``, which all become ``\n``.
    collection : bool
        False returns a list of `dask.delayed` objects.
    files_per_partition : int, optional
        How many files are a partition.
    include_path : bool
        Whether elements are pairs of a line and the path of its file.

    Examples
    --------
    >>> import pathlib, tempfile
    >>> from coterie import bag
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     _ = pathlib.Path(directory, "a.txt").write_text("to be or\nnot to be\n")
    ...     bag.read_text(f"{directory}/*.txt").str.split().flatten().frequencies().compute()
    [('to', 2), ('be', 2), ('or', 1), ('not', 1)]
    """
    if blocksize is not None and files_per_partition is not None:
        raise ValueError("choose either blocksize or files_per_partition")
    _files.check_compression(compression)
    texts = [
        _files.Text(
            path,
            encoding=encoding,
            errors=errors,
            delimiter=linedelimiter,
            compression=compression,
            options=storage_options,
            with_path=include_path,
        )
        for path in _files.find(urlpath, storage_options)
    ]
    if blocksize is not None:
        size = parse_bytes(blocksize)
        if size < 1:
            raise ValueError(f"blocksize must be at least 1, not {blocksize!r}")
        parts = [[part] for text in texts for part in _files.cut(text, size)]
        for text, *_ in parts:
            if text.end is None:
                raise ConfigError(
                    f"{text.path} cannot be cut into blocks, because it is compressed, remote, or in an encoding such as UTF-16"
                )
    else:
        size = 1 if files_per_partition is None else positive(files_per_partition, "files_per_partition")
        parts = [texts[at : at + size] for at in range(0, len(texts), size)]
    bag = Bag(call(Lines, *part) for part in parts)
    return bag if collection else bag.to_delayed()


def read_json(urlpath: _files.Paths, **settings: Any) -> Bag:
    r"""Make a bag of the values in files that have a JSON value in each line; settings are those of `read_text`.

    Blank lines are skipped.

    Examples
    --------
    >>> import pathlib, tempfile
    >>> from coterie import bag
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     path = pathlib.Path(directory, "a.jsonl")
    ...     _ = path.write_text('{"user": "ann", "ms": 3}\n{"user": "bob", "ms": 5}\n')
    ...     bag.read_json(path).pluck("ms").sum().compute()
    8
    """
    for name in ("collection", "include_path"):
        if name in settings:
            raise TypeError(f"read_json has no {name}=: use read_text, and map(json.loads)")
    lines: Bag = read_text(urlpath, **settings)
    if delimiter := settings.get("linedelimiter"):
        # The parser skips white space, but would refuse any other delimiter.
        lines = lines.map(methodcaller("removesuffix", delimiter))
    return lines.filter(str.strip).map(json.loads)


def read_csv(
    urlpath: _files.Paths,
    encoding: str | None = None,
    errors: str = "strict",
    compression: str | None = "infer",
    storage_options: Mapping[str, Any] | None = None,
    **settings: Any,
) -> Bag:
    r"""Make a bag of the rows of CSV files, as dicts of texts.

    Each file begins with the names of its columns, unless `fieldnames` has them. The first settings are those of `read_text`,
    all others those of `csv.DictReader`, such as `delimiter`.

    Examples
    --------
    >>> import pathlib, tempfile
    >>> from coterie import bag
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     path = pathlib.Path(directory, "a.csv")
    ...     _ = path.write_text("name,city\nann,Oslo\n")
    ...     bag.read_csv(path).compute()
    [{'name': 'ann', 'city': 'Oslo'}]
    """
    _files.check_compression(compression)
    texts = [
        # The empty delimiter is newline="", which the csv module needs for line ends within quoted fields.
        _files.Text(path, 0, None, encoding, errors, "", compression, storage_options)
        for path in _files.find(urlpath, storage_options)
    ]
    return Bag(call(csv.DictReader, call(_files.lines, text), **settings) for text in texts)


def read_parquet(urlpath: _files.Paths, columns: Sequence[str] | None = None) -> Bag:
    """Make a bag of the rows of Parquet files, as dicts. It needs pyarrow.

    Examples
    --------
    >>> from coterie import bag
    >>> rows = bag.read_parquet("measured/*.parquet", columns=["city"])  # doctest: +SKIP
    """
    try:
        import pyarrow.parquet as _  # type: ignore[import-untyped,unused-ignore]  # noqa: F401, PLC0415 - optional
    except ImportError:
        raise ModuleNotFoundError("read_parquet needs pyarrow: pip install pyarrow", name="pyarrow") from None
    return Bag(call(_records, path, columns) for path in _files.find(urlpath))


def _records(path: str, columns: Sequence[str] | None) -> Iterator[dict[str, Any]]:
    from pyarrow import parquet  # noqa: PLC0415 - optional

    with _files.Text(path, compression=None).open() as file:
        table = parquet.ParquetFile(file)
        names = table.schema_arrow.names
        for column in columns or ():
            if column not in names and column.split(".")[0] not in names:  # a.b is a field of a
                raise ValueError(f"{path} has no column {column!r}, only {', '.join(names)}")
        for batch in table.iter_batches(columns=columns):
            yield from batch.to_pylist()
