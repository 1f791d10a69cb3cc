"""Each format with each compression, for the tests of each kind of location, with and without servers."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import os
import struct
import sys
from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import parquet

from coterie import ConfigError, bag

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

ROWS = [{"n": str(n), "name": f"zoë {n * 7919 % 1000}"} for n in range(300)]
SYNC: Any = {"scheduler": "sync"}


def _parquet() -> bytes:
    parquet.write_table(pa.Table.from_pylist(ROWS), file := io.BytesIO(), row_group_size=100)
    return file.getvalue()


JSON_LINES = [json.dumps(row, ensure_ascii=False) for row in ROWS]
CSV_LINES = ["n,name", *(",".join(row.values()) for row in ROWS)]
# The lines of each format, and its reader, which gives ROWS.
FORMATS: dict[str, tuple[list[str] | None, Callable[..., bag.Bag]]] = {
    "txt": (JSON_LINES, lambda *args, **kwds: bag.read_text(*args, **kwds).map(json.JSONDecoder().decode)),
    "jsonl": (JSON_LINES, bag.read_json),
    "csv": (CSV_LINES, bag.read_csv),
    "parquet": (None, bag.read_parquet),
}
LIBRARIES: dict[str, Any] = {"gz": gzip, "bz2": bz2, "xz": lzma, "zst": zstd}
SKIPPABLE = struct.pack("<II", 0x184D2A5E, 3) + b"abc"


def files(kind: str) -> dict[str, bytes]:
    """Return files that all have ROWS, except those whose names begin with `cut`."""
    lines, _ = FORMATS[kind]
    content = _parquet() if lines is None else "\n".join(lines).encode()
    made = {f"plain.{kind}": content}
    for ending, library in LIBRARIES.items():
        # The first frame is shorter than a byte-order mark.
        frames = list(map(library.compress, (content[:1], content[1:999], b"", content[999:])))
        forms = {
            "whole": library.compress(content),
            "frames": b"".join(frames),
            "padded": b"".join(frame + bytes(8) for frame in frames),
            "cut-at-start": frames[0][:1],
            "cut-in-later-frame": b"".join(frames[:3]) + frames[3][:3],
            "cut-at-end": b"".join(frames)[:-1],
        }
        if ending == "zst":
            forms["skippable"] = SKIPPABLE.join([b"", *frames, b""])
        made |= {f"{form}.{kind}.{ending}": data for form, data in forms.items()}
    return made | ({"cut.parquet": content[:-9]} if lines is None else {})


def check_reading(
    kind: str, url_of: Callable[[str], str], *, has_ranges: bool = True, **options: Any
) -> None:
    """Read the `files` of a format."""
    _, read = FORMATS[kind]
    for name in files(kind):
        if name.startswith("cut"):
            with pytest.raises(ValueError if name == "cut.parquet" else (EOFError, OSError)):
                read(url_of(name), **options).compute(**SYNC)
        else:
            assert read(url_of(name), **options).compute(**SYNC) == ROWS, name
    if has_ranges or kind == "parquet":
        blocks = read(url_of(f"plain.{kind}"), blocksize=1000, **options)
        assert blocks.npartitions > 2
    else:
        with pytest.warns(UserWarning, match="cannot be cut into blocks"):
            blocks = read(url_of(f"plain.{kind}"), blocksize=1000, **options)
    assert blocks.compute(**SYNC) == ROWS


def check_writing(kind: str, directory: str, content_of: Callable[[str], bytes], **options: Any) -> None:
    """Write a format with each compression, and read it with other libraries and as a directory."""
    lines, read = FORMATS[kind]
    for ending in ("none", "gzip", "zstd") if lines is None else ("plain", *LIBRARIES):
        path = f"{directory}/{ending}"
        if lines is None:
            bag.from_sequence(ROWS, npartitions=1).to_parquet(path, compression=ending, **options, **SYNC)
            assert parquet.read_table(io.BytesIO(content_of(f"{ending}/0.parquet"))).to_pylist() == ROWS
        else:
            bag.from_sequence(lines, npartitions=1).to_textfiles(f"{path}/*.{ending}", **options, **SYNC)
            content = content_of(f"{ending}/0.{ending}")
            content = content if ending == "plain" else LIBRARIES[ending].decompress(content)
            assert content.decode().split(os.linesep) == lines
        assert read(path, **options).compute(**SYNC) == ROWS


def check_guards(
    directory: str, names_in: Callable[[], list[str]], put: Callable[[str], Any], **options: Any
) -> None:
    """Write into a directory again and again; `names_in` returns all files below it, and `put` adds one."""

    def write(numbers: bag.Bag) -> None:
        numbers.map(str).to_textfiles(f"{directory}/*.txt", **options, **SYNC)

    def read(pattern: str) -> list[int]:
        return list(bag.read_text(directory + pattern, **options).map(int).compute(**SYNC))

    write(bag.range(4, npartitions=2))
    with pytest.raises(ZeroDivisionError):
        write(bag.range(4, npartitions=2).map(lambda n: 9 // (3 - n)))
    assert names_in() == ["0.txt", "1.txt"]
    # The drafts of killed runs: one of this release with more partitions, one of 0.3.0, and another job.
    for name in (".7.txt.unfinished/00ff", "1.txt.123.unfinished", ".0.csv.unfinished/00ff"):
        put(name)
    assert read("") == read("/") == read("/*") == read("/**") == [0, 1, 2, 3]
    write(bag.range(6, npartitions=3))
    assert names_in() == [".0.csv.unfinished/00ff", "0.txt", "1.txt", "2.txt"]
    assert read("/*") == list(range(6))
    with pytest.raises(ConfigError, match=r"2\.txt is left from an earlier run \(1 in total\)"):
        write(bag.range(4, npartitions=2))
    put("_SUCCESS")
    put("later/0.txt")
    assert read("") == [*range(6), 99]
    with pytest.raises(FileNotFoundError):
        read("/missing.txt")
