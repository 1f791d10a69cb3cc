"""Bags that release 0.3.0 pickled still load and compute, although their pickles name private functions.

Run as a program with that release, this file writes the pickles.
"""

import json
import operator
import pickle
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet

from coterie import bag

PICKLES = Path(__file__).with_name("bags-0.3.0.pickle")


def programs():
    """Write some files into the current directory, and return bags and items of each kind."""
    Path("a.jsonl").write_text('{"k": "a", "v": 1}\n{"k": "b", "v": 2}\n{"k": "a", "v": 4}\n')
    Path("a.csv").write_text("k,v\na,1\n")
    parquet.write_table(pa.table({"v": [1, 2]}), "a.parquet")
    numbers, records = bag.range(20, npartitions=3), bag.read_json("a.jsonl", blocksize=20)
    pairs = records.pluck(["k", "v"])
    return [
        bag.read_text("a.jsonl").str.lower().str.split().flatten().frequencies(sort=True),
        bag.read_text("a.jsonl").map(json.loads).pluck("w", 0).skip_errors(ValueError),
        bag.read_csv("a.csv"),
        bag.read_parquet("a.parquet"),
        pairs.reduce_by_key(operator.add),
        pairs.reduce_by_key(max, npartitions=2).map_values(str),
        records.groupby("k"),
        records.distinct("k"),
        records.join(pairs, "k", 0, how="outer"),
        records.join([("a", 0)], "k", 0),
        numbers.foldby(bool, operator.add, 0),
        numbers.map(operator.sub, numbers.mean()).map(max, numbers).remove(None),
        bag.zip(numbers, numbers.accumulate(operator.add)).starmap(pow).sort(str, reverse=True),
        numbers.repartition(7).map_partitions(sorted).repartition(2).product(numbers).topk(3),
        numbers.random_sample(0.5, 1).take(3, compute=False),
        numbers.std(),
        numbers.count(),
        numbers.fold(max),
        numbers.reduction(len, sum),
    ]


def test_old_pickles_give_the_results_of_new_bags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for new, old in zip(programs(), pickle.loads(PICKLES.read_bytes()), strict=True):
        before, now = (lazy.compute(scheduler="sync") for lazy in (old, new))
        # The pairs of a join of several partitions have no order.
        assert sorted(before, key=str) == sorted(now, key=str) if "paired" in old.explain() else before == now


if __name__ == "__main__":
    PICKLES.write_bytes(pickle.dumps(programs()))
