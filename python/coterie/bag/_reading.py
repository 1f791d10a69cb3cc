"""Functions that make bags of files."""

from __future__ import annotations

import csv
import itertools
import json
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from operator import methodcaller
from typing import Any

from coterie._base.sizes import parse_bytes
from coterie.bag import _csv, _files, _parquet
from coterie.bag._bag import Bag
from coterie.bag._compression import check_compression
from coterie.bag._known import Lines
from coterie.bag._plans import positive
from coterie.bag._storage import File, Paths, find
from coterie.bag._tasks import call, here

# Pickles of release 924b318 look for it here.
_records = _parquet.records


def read_text(
    urlpath: Paths,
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
        Files, directories and patterns: ``"logs/*.gz"``. Paths with a scheme, such as ``s3://``, need fsspec and take `storage_options`.
    blocksize : int or str, optional
        Cuts larger files into partitions of about this size, ``"64 MiB"``, at the ends of lines. By default each file is a
        partition. A file that cannot be cut, such as a compressed one, stays whole, with a warning.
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
    check_compression(compression)
    files = find(urlpath, storage_options)
    texts = [
        _files.Text(
            path, 0, None, encoding, errors, linedelimiter, compression, storage_options, include_path, name
        )
        for path, name, _ in files
    ]
    if blocksize is not None:
        size = _block_bytes(blocksize)
        blocks = [_files.cut(text, file.size, size) for text, file in zip(texts, files, strict=True)]
        _warn_of_uncut(files, [each[0] for each in blocks], size)
        parts = [[block] for block in itertools.chain.from_iterable(blocks)]
    else:
        size = 1 if files_per_partition is None else positive(files_per_partition, "files_per_partition")
        parts = [texts[at : at + size] for at in range(0, len(texts), size)]
    bag = Bag(call(Lines, *part) for part in parts)
    return bag if collection else bag.to_delayed()


def _block_bytes(blocksize: float | str) -> int:
    size = parse_bytes(blocksize)
    if size < 1:
        raise ValueError(f"blocksize must be at least 1, not {blocksize!r}")
    return size


def _warn_of_uncut(files: list[File], first_blocks: list[_files.Text], size: int) -> None:
    for file, block in zip(files, first_blocks, strict=True):
        if block.end is None and (file.size is None or file.size > size):
            warnings.warn(
                f"{file.name} cannot be cut into blocks, and is one partition: it is compressed, in an archive, in an encoding such as "
                "UTF-16, or on a server that sends it only as a whole",
                stacklevel=3,
            )
            return


def read_json(urlpath: Paths, *, lines: bool = True, **settings: Any) -> Bag:
    r"""Make a bag of the values in files that have a JSON value in each line; settings are those of `read_text`.

    Blank lines are skipped. With `lines=False` values may span lines, and an array gives its elements; each file then has
    to fit into memory.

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
    if not lines and (settings.get("blocksize") or settings.get("linedelimiter")):
        raise ValueError("with lines=False files are read whole: leave out blocksize and linedelimiter")
    texts: Bag = read_text(urlpath, **settings)
    if not lines:
        return Bag(call(_documents, *part.args) for part in texts._expressions)
    if delimiter := settings.get("linedelimiter"):
        # The parser skips white space, but would refuse any other delimiter.
        texts = texts.map(methodcaller("removesuffix", delimiter))
    return texts.filter(str.strip).map(json.loads)


def _documents(*texts: _files.Text) -> Iterator[Any]:
    """Yield the JSON values that follow each other in files; of an array, its elements."""
    decode, start_of_value = json.JSONDecoder().raw_decode, re.compile(r"\S").search
    for text in texts:
        content, end = "".join(_files.lines(text)), 0
        here.location = f"The last file read was {text.shown}.".__str__
        while start := start_of_value(content, end):
            value, end = decode(content, start.start())
            yield from value if type(value) is list else [value]


def read_csv(
    urlpath: Paths,
    encoding: str | None = None,
    errors: str = "strict",
    compression: str | None = "infer",
    storage_options: Mapping[str, Any] | None = None,
    *,
    blocksize: float | str | None = None,
    skiprows: int = 0,
    fieldnames: Sequence[Any] | None = None,
    restkey: Any = None,
    restval: Any = None,
    **settings: Any,
) -> Bag:
    r"""Make a bag of the rows of CSV files, as dicts of texts.

    Each file begins with the names of its columns, unless `fieldnames` has them; `skiprows` leaves out lines before that.
    Commas, semicolons, tabs and ``|`` are recognized, unless `delimiter` is given. Empty rows are left out. The settings up
    to `blocksize` are those of `read_text`, all others those of `csv.DictReader`.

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
    check_compression(compression)
    csv.reader((), **settings)  # refuses unknown settings now
    if skiprows < 0:
        raise ValueError(f"skiprows must be at least 0, not {skiprows}")
    given = _csv.Format(
        skiprows, None if fieldnames is None else list(fieldnames), restkey, restval, settings
    )
    files = find(urlpath, storage_options)
    # The empty delimiter is newline="", which the csv module needs for line ends within quoted fields.
    texts = [
        _files.Text(path, 0, None, encoding, errors, "", compression, storage_options, name=name)
        for path, name, _ in files
    ]
    if blocksize is None:
        return Bag(call(_csv.rows, text, given) for text in texts)
    size = _block_bytes(blocksize)
    blocks = [_csv.blocks(text, given, file.size, size) for text, file in zip(texts, files, strict=True)]
    _warn_of_uncut(files, [each[0][0] for each in blocks], size)
    return Bag(call(_csv.rows, *block) for block in itertools.chain.from_iterable(blocks))


def read_parquet(
    urlpath: Paths,
    columns: Sequence[str] | None = None,
    *,
    blocksize: float | str | None = None,
    storage_options: Mapping[str, Any] | None = None,
) -> Bag:
    """Make a bag of the rows of Parquet files, as dicts. It needs pyarrow.

    Directories with names like ``day=mon`` give further columns. Each file is a partition; `blocksize` divides larger ones
    between their row groups.

    Examples
    --------
    >>> from coterie import bag
    >>> rows = bag.read_parquet("measured/*.parquet", columns=["city"])  # doctest: +SKIP
    """
    _parquet.arrow()
    paths = [file.path for file in find(urlpath, storage_options, hidden=(".", "_"))]
    size = None if blocksize is None else _block_bytes(blocksize)
    return Bag(
        call(_parquet.records, path, columns, storage_options, constants, groups)
        for path, constants in zip(paths, _parquet.partition_columns(paths), strict=True)
        for groups in ([None] if size is None else _parquet.blocks(path, storage_options, size))
    )
