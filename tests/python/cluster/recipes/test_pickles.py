"""Pickles of the recipes name modules that exist, and those that name former modules still load."""

from __future__ import annotations

import asyncio
import copy
import io
import pickle
from importlib import import_module
from typing import Any

import cloudpickle
import pytest

import coterie
import coterie.aio
from coterie._cluster.recipes.caches.results import Method

RECIPES = "coterie._cluster.recipes."


def names_in(data: bytes) -> set[str]:
    """Load a pickle, and return the classes and functions of the recipes that it names."""
    names = set()

    class Unpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            names.add(f"{module}:{name}")
            return super().find_class(module, name)

    Unpickler(io.BytesIO(data)).load()
    return {name.removeprefix(RECIPES) for name in names if name.startswith(RECIPES)}


@pytest.mark.parametrize("dumps", [pickle.dumps, cloudpickle.dumps], ids=["pickle", "cloudpickle"])
def test_pickles_name_the_defining_modules(cluster: coterie.Cluster, dumps: Any) -> None:
    async def pickled_in_a_loop() -> bytes:
        async with coterie.aio.connect(cluster.url, secret=cluster.secret, timeout=30) as client:
            return dumps([await client.object("pickled", dict), client.queue("pickled")])

    with cluster.connect(timeout=30) as client:
        counter = client.counter("pickled")
        handles = [client.object("pickled", dict), client.queue("pickled"), counter, copy.copy(counter)]
        assert names_in(dumps(handles)) == {
            "counters:FrozenTally",
            "counters:Tally",
            "followers_sync:Source",
            "objects.objects_sync:_unpickled",
        }
    assert names_in(asyncio.run(pickled_in_a_loop())) == {
        "followers_async:Source",
        "objects.objects_async:_unpickled",
    }
    assert names_in(dumps(Method)) == {"caches.results:Method"}


@pytest.mark.parametrize(
    ("module", "name", "public"),
    [
        ("methods", "reads", "coterie.client"),
        ("commit", "two_phase_commit", "coterie"),
        ("commit", "three_phase_commit", "coterie"),
        ("databases", "RecoveredPart", "coterie"),
        ("synchronous.databases", "transaction", "coterie"),
        ("synchronous.databases", "recover", "coterie"),
        ("asynchronous.databases", "transaction", "coterie.aio"),
        ("asynchronous.databases", "recover", "coterie.aio"),
    ],
)
def test_a_public_name_loads_from_its_former_module(module: str, name: str, public: str) -> None:
    data = f"c{RECIPES}{module}\n{name}\n.".encode()
    assert pickle.loads(data) is getattr(import_module(public), name)
