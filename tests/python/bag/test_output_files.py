"""Output beside earlier output, interrupted renames, and values that a guessed delimiter would change."""

from __future__ import annotations

import signal
from pathlib import Path

import pandas as pd
import pytest

from coterie import bag
from coterie.bag import _writing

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


def test_parts_of_another_program_in_the_directory_give_a_warning():
    Path("table").mkdir()
    pd.DataFrame({"a": [1]}).to_parquet("table/part.0.parquet")
    with pytest.warns(UserWarning, match=r"also has part\.0\.parquet"):
        bag.read_parquet("table").to_parquet("table", **SYNC)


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


def test_a_short_row_does_not_hide_that_two_delimiters_fit():
    Path("a.csv").write_text("Name;Betrag, EUR\n" + "ann;1,5\n" * 20 + "Ende\n")
    with pytest.warns(UserWarning, match="set delimiter="):
        bag.read_csv("a.csv").compute(**SYNC)
