"""Output beside earlier output, interrupted renames, and line endings."""

from __future__ import annotations

import signal
from pathlib import Path

import pandas as pd
import pytest

from coterie import bag
from coterie.bag import _writing
from coterie.exceptions import ConfigError

SYNC = {"scheduler": "sync"}


@pytest.fixture(autouse=True)
def in_a_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_ctrl_c_waits_until_all_files_have_their_names(monkeypatch):
    rename = _writing._rename

    def interrupted(*arguments):
        signal.raise_signal(signal.SIGINT)
        rename(*arguments)

    monkeypatch.setattr(_writing, "_rename", interrupted)
    with pytest.raises(KeyboardInterrupt):
        bag.range(50, npartitions=50).map(str).to_textfiles("out", **SYNC)
    assert len(list(Path("out").iterdir())) == 50


def create(names):
    for name in names:
        Path("out", name).parent.mkdir(parents=True, exist_ok=True)
        Path("out", name).write_text("old")


@pytest.mark.parametrize(
    ("old", "path", "name_function"),
    [
        (["part.0.parquet"], "out", None),
        (["0.txt", "1.txt"], "out", None),
        (["0.part"], "out/*.txt", None),
        (["part-00000-a.csv"], "out", None),
        (["0.txt"], "out/*.txt", "day-{}".format),
        (["day-0.part", "day-1.part"], "out", "day-{}".format),
        (["may/0.txt", "may/1.txt"], "out/*.txt", "may/{}".format),
    ],
)
def test_old_parts_are_refused_before_anything_is_written(old, path, name_function):
    create(old)
    with pytest.raises(ConfigError, match="left from an earlier run"):
        bag.from_sequence(["new"]).to_textfiles(path, name_function, **SYNC)
    assert [file.read_text() for file in Path("out").rglob("*.*")] == ["old"] * len(old)


@pytest.mark.parametrize(
    ("old", "path", "name_function"),
    [
        (["README.md", "2026.csv", "lookup.parquet"], "out", None),
        (["notes.txt", "0.csv", "part-00000"], "out/*.txt", None),
        (["mon-0.txt", "mon-1.txt"], "out/*.txt", "tue-{}".format),
        (["20260101.part"], "out", ["20260102"].__getitem__),
        (["0.part"], ["out/1.part"], None),
    ],
)
def test_other_files_may_be_beside_the_output(old, path, name_function):
    create(old)
    bag.from_sequence(["new"]).to_textfiles(path, name_function, **SYNC)
    assert sorted(bag.read_text("out").compute(**SYNC)) == ["new"] + ["old"] * len(old)


@pytest.mark.parametrize("last_endline", [False, True])
def test_a_copy_has_the_lines_of_the_original(last_endline):
    Path("a.txt").write_text("a\n\nb\n")
    bag.read_text("a.txt").to_textfiles(["b.txt"], last_endline=last_endline, **SYNC)
    assert Path("b.txt").read_text() == "a\n\nb\n"


def test_only_elements_without_a_line_ending_get_one():
    bag.from_sequence([b"a\r\n", b"", b"b", b"c"], npartitions=1).to_textfiles(["a"], encoding=None, **SYNC)
    assert Path("a").read_bytes() == b"a\r\n\nb\nc"


def test_compute_looks_into_lists_and_dicts():
    numbers = bag.range(3, npartitions=2)
    jobs = numbers.map(str).to_textfiles("out/*.txt", compute=False)
    _, values, plain = bag.compute(jobs, {"sum": numbers.sum(), "all": (numbers, 5)}, [1], **SYNC)
    assert (values, plain) == ({"sum": 3, "all": ([0, 1, 2], 5)}, [1])
    assert Path("out/1.txt").exists()


def test_a_named_index_of_pandas_is_a_column_also_if_it_is_a_range():
    pd.DataFrame({"a": [1, 2, 3]}, pd.RangeIndex(5, 8, name="id")).to_parquet("t.parquet", row_group_size=1)
    assert bag.read_parquet("t.parquet", blocksize=1).pluck("id").compute(**SYNC) == [5, 6, 7]
    assert bag.read_parquet("t.parquet", columns=["id"]).compute(**SYNC) == [{"id": 5}, {"id": 6}, {"id": 7}]
