"""`mapreduce` gives what a plain loop gives, whatever the files look like and however they are cut."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import bag, mapreduce
from coterie.bag import _files

TEXT = "to be or not to be\nthat is the question\n\nwhether 'tis nobler in the mind\n" * 40


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


def by_loop(text: str) -> dict[str, int]:
    return dict(Counter(text.split()))


@pytest.mark.slow
def test_words_of_several_files_are_counted_in_the_order_in_which_they_come(tmp_path: Path) -> None:
    for name in "abc":
        (tmp_path / f"{name}.txt").write_text(TEXT + name)
    found = mapreduce(words, sum, f"{tmp_path}/*.txt")
    assert list(found.items()) == list(by_loop(f"{TEXT}a {TEXT}b {TEXT}c").items())


@pytest.mark.slow
@pytest.mark.parametrize("pack", [bytes, gzip.compress, bz2.compress, lzma.compress])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_common_encodings_and_line_endings_are_read(
    pack: Callable[[bytes], bytes], end: str, encoding: str, tmp_path: Path
) -> None:
    text = "grüße an alle\nan alle" + "\nohne ende"  # no line end at the end
    path = tmp_path / "misnamed.dat"
    path.write_bytes(pack(text.replace("\n", end).encode(encoding)))
    assert mapreduce(words, sum, path) == by_loop(text)


def test_an_empty_file_has_no_keys(tmp_path: Path) -> None:
    (tmp_path / "empty.txt").touch()
    assert mapreduce(words, sum, [tmp_path / "empty.txt"]) == {}


def test_a_large_file_is_cut_at_line_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.bag._mapreduce._PART", (1, 100))
    path = tmp_path / "a.txt"
    path.write_text(TEXT)
    assert mapreduce(words, sum, path, scheduler="sync") == by_loop(TEXT)


@pytest.mark.parametrize("size", [1, 2, 3, 7, 10, 100])
@pytest.mark.parametrize("delimiter", [None, "\r\n", "$$"])
def test_each_line_is_in_one_part_only(size: int, delimiter: str | None, tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    text = (delimiter or "\n").join(["", "a", "bcdef", "", "é", "last$"])
    path.write_bytes(text.encode())
    parts = _files.cut(_files.Text(str(path), delimiter=delimiter), path.stat().st_size, size)
    whole = list(_files.lines(_files.Text(str(path), delimiter=delimiter)))
    assert len(parts) == (1 if delimiter == "$$" else -(-len(text.encode()) // size))
    assert list(_files.lines(*parts)) == whole
    assert "".join(whole) == text


@pytest.mark.slow
@pytest.mark.parametrize("reduce", [sum, min, max, len, any, all, sorted, lambda values: values[0], set])
def test_any_function_gets_all_values_of_a_key(reduce: Callable[[Any], Any]) -> None:
    def digits(number: int) -> list[tuple[int, int]]:
        return [(number % 7, number), (number % 3, -number)]

    groups = defaultdict(list)
    for number in range(500):
        for key, value in digits(number):
            groups[key].append(value)
    assert mapreduce(digits, reduce, range(500)) == {key: reduce(values) for key, values in groups.items()}


@pytest.mark.slow
def test_strings_that_are_not_paths_are_refused_unless_they_are_in_a_bag() -> None:
    with pytest.raises(FileNotFoundError, match="to be or not"):
        mapreduce(words, sum, ["to be or not"])
    assert mapreduce(words, sum, bag.from_sequence(["to be", "be"])) == {"to": 1, "be": 2}


@pytest.mark.slow
def test_an_error_names_the_file_and_the_line(tmp_path: Path) -> None:
    lines = [json.dumps({"user": n % 5}) for n in range(10_000)]
    lines[7776] = "{broken"
    path = tmp_path / "a.jsonl"
    path.write_text("\n".join(lines))
    with pytest.raises(json.JSONDecodeError) as caught:
        mapreduce(lambda line: [(json.loads(line)["user"], 1)], sum, path)
    assert caught.value.__notes__ == [f"The last line read was line 7777 of {path}."]


@pytest.mark.slow
def test_a_line_in_another_encoding_is_named(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(b"Jos\n" * 9 + b"Jos\xe9\n")
    with pytest.raises(UnicodeDecodeError) as caught:
        mapreduce(words, sum, path)
    assert f"Line 10 of {path} is not in utf-8." in caught.value.__notes__


@pytest.mark.slow
def test_a_function_that_raises_stop_iteration_does_not_end_the_input() -> None:
    with pytest.raises(RuntimeError, match="StopIteration"):
        mapreduce(lambda number: [(next(iter([])), number)], sum, [1, 2, 3])
