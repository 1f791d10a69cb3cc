"""Bags on clusters of Dask and Ray give the same as on this machine."""

from __future__ import annotations

import gc
import json
import os
import random
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import distributed
import pytest

import coterie
from coterie import bag
from support.programs import output_of, read_program
from support.waiting import eventually

# Dask and Ray cause warnings of their own.
pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(120)]


def test_a_program_runs_on_a_pool_of_a_cluster(cluster_address: str, tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text("".join(f'{{"user": "{n % 7}", "ms": {n}}}\n' for n in range(1000)) + "{broken")
    records = bag.read_json(path, blocksize="4 kB")
    with coterie.Pool(2, engine=cluster_address) as pool:
        with pytest.raises(json.JSONDecodeError) as caught:
            records.count().compute(engine=pool)
        assert caught.value.__notes__ == [f"The last line read was line 1001 of {path}."]
        records = records.skip_errors(ValueError)
        wanted = dict(Counter(str(n % 7) for n in range(1000)))
        assert dict(records.groupby("user").map_values(len).compute(engine=pool)) == wanted
        assert dict(records.pluck("user").frequencies().compute(engine=pool)) == wanted
        assert records.pluck("ms").sort(reverse=True).take(2, compute=False).compute(engine=pool) == [
            999,
            998,
        ]


def test_relative_paths_a_large_shuffle_and_persist(
    cluster_address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with coterie.use_engine(cluster_address):
        bag.range(500, npartitions=7).map(str).to_textfiles("out/*.gz")
        groups = bag.read_text("out").map(int).groupby(lambda n: n % 31)
        kept = groups.persist()
    wanted, seen = groups.compute(scheduler="sync"), []
    shutil.rmtree("out")
    assert kept.compute(progress=lambda *counts: seen.append(counts)) == wanted == list(kept)
    assert seen[-1] == (7, 7)
    assert kept.sort(0).pluck(0).take(9) == tuple(range(9))


def test_shuffled_output_is_whole_after_the_death_of_a_worker(cluster_address: str, tmp_path: Path) -> None:
    def text(number: int) -> str:
        if number == 333 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return str(number)

    numbers = bag.range(500, npartitions=7).map(lambda n: n * 7 % 500).sort()
    numbers.map(text).to_textfiles(tmp_path / "out", engine=cluster_address)
    assert (tmp_path / "died").exists()
    assert len(list((tmp_path / "out").iterdir())) == 7
    assert bag.read_text(tmp_path / "out").map(int).compute(scheduler="sync") == list(range(500))


@pytest.mark.parametrize("setting", ["engine", "scheduler"])
def test_a_client_stands_for_its_cluster(dask_address: str, setting: Any) -> None:
    with distributed.Client(dask_address.replace("dask:", "tcp:"), set_as_default=False) as client:
        where = bag.range(2, npartitions=2).map(lambda _: distributed.get_worker().address)
        assert set(where.compute(**{setting: client})) <= client.nthreads().keys()


@pytest.mark.ci
def test_futures_give_what_they_give_here_as_partitions(dask_address: str) -> None:
    with distributed.Client(dask_address.replace("dask:", "tcp:"), set_as_default=False) as client:
        numbers = bag.from_delayed(client.map(lambda start: [start, start + 1], [0, 2, 4]))
        assert numbers.compute() == list(range(6))
        assert numbers.sort(reverse=True).compute(engine=client) == [5, 4, 3, 2, 1, 0]
        assert bag.Item.from_delayed(client.submit(abs, -3)).compute() == 3


def test_settings_that_a_graph_lacks_give_a_warning(dask_address: str) -> None:
    drawn = bag.range(4, npartitions=2).map(lambda _: random.random()).sort()
    with coterie.Pool(2, seed=1) as pool:
        wanted = drawn.compute(engine=pool)
    with coterie.Pool(2, engine=dask_address, seed=1) as pool, pytest.warns(match="through this process"):
        assert drawn.compute(engine=pool) == wanted
    with coterie.Pool(2, int, engine=dask_address) as pool, pytest.warns(match="through this process"):
        assert drawn.count().compute(engine=pool) == 4
    with pytest.warns(match="all workers"):
        assert drawn.count().compute(engine=dask_address, processes=1) == 4


@pytest.mark.parametrize("compute", [bag.compute, bag.Bag.persist])
def test_an_error_that_is_kept_holds_no_data_on_the_workers(
    dask_address: str, compute: Any, tmp_path: Path
) -> None:
    (tmp_path / "a").write_text("1\n" * 40)
    groups = bag.read_json(tmp_path / "a", blocksize=10).groupby(abs).map(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError) as caught:
        compute(groups, engine=dask_address)
    gc.collect()
    with distributed.Client(dask_address.replace("dask:", "tcp:"), set_as_default=False) as client:
        eventually(lambda: "groupby" not in str(list(client.has_what().values())))
    assert caught.value.__traceback__


SCRIPT = read_program(__file__, "group_own_classes.py")


def test_a_script_groups_its_own_classes_and_50_mb_without_holding_them(dask_address: str) -> None:
    output_of("-c", SCRIPT, dask_address)
