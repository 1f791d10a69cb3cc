"""Dask's `Client` runs the shared steps of bags once, and computes their data frames."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from typing import Any

import dask
import dask.bag
import distributed
import pytest

from coterie import bag

pytestmark = pytest.mark.filterwarnings("ignore:Dask's client cannot run a shuffle")

WAYS = {
    "Client.compute": lambda client, lazies: client.gather(client.compute(lazies)),
    "nested": lambda client, lazies: client.compute({"all": lazies}).result()["all"],
    "Client.persist": lambda client, lazies: [kept.compute() for kept in client.persist(lazies)],
    "dask.compute": lambda _, lazies: dask.compute(*lazies),
}


@pytest.fixture(scope="module")
def client() -> Iterator[distributed.Client]:
    settings = {"host": "127.0.0.1", "dashboard_address": None}
    settings["scheduler_kwargs"] = {"dashboard_address": "127.0.0.1:0"}  # otherwise it takes port 8787
    with distributed.Client(n_workers=2, threads_per_worker=1, **settings) as client:
        yield client


@pytest.mark.parametrize("together", WAYS.values(), ids=WAYS)
@pytest.mark.parametrize("is_shuffled", [False, True])
def test_the_results_of_a_random_function_belong_together(
    client: Any, together: Any, is_shuffled: bool
) -> None:
    drawn = bag.range(6, npartitions=3).map(lambda _: random.getrandbits(50))
    drawn = drawn.sort() if is_shuffled else drawn
    numbers, texts, total = together(client, [drawn, drawn.map(str), drawn.sum()])
    assert (texts, total) == (list(map(str, numbers)), sum(numbers))


def test_one_worker_shares_elements_that_cannot_be_pickled(client: Any) -> None:
    matches = bag.from_sequence(["a1", "b2"]).repartition(1).repartition(2).map(re.compile(r"(.)(.)").match)
    futures = client.compute([matches.pluck(1), matches.pluck(2)], workers=[min(client.nthreads())])
    assert client.gather(futures) == [["a", "b"], ["1", "2"]]


def test_a_step_runs_once_if_dasks_bags_share_it(client: Any) -> None:
    ours = bag.range(4, npartitions=2).map(lambda _: random.getrandbits(50))
    theirs = dask.bag.range(4, npartitions=2).map(lambda _: random.getrandbits(50))
    for pair in ([ours, dask.bag.from_delayed(ours.to_delayed())], [bag.concat([theirs]), theirs.map(abs)]):
        first, second = client.gather(client.compute(pair))
        assert first == second


def test_keys_with_their_own_hash_meet_equal_keys(client: Any) -> None:
    class Code(str):
        __slots__ = ()

        def __hash__(self) -> int:
            return hash(str(self))

    keys = bag.from_sequence([kind(number) for kind in (str, Code) for number in range(9)], npartitions=4)
    assert keys.groupby(lambda key: key).pluck(1).map(len).compute(engine=client) == [2] * 9


def test_a_data_frame_goes_on_with_a_client(client: Any) -> None:
    rows = bag.range(9, npartitions=3).map(lambda n: {"key": n % 2, "n": n})
    for source in (rows, rows.sort("n"), client.persist(rows)):
        assert source.to_dataframe().groupby("key").n.sum().compute().to_dict() == {0: 20, 1: 16}
