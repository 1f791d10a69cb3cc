"""The private paths in each release's pickles still load, and handles and rings name only paths of the last release.

tests/releases/mixed/test_pickles.py has that release read this build's pickles.
"""

from __future__ import annotations

import pickle
from importlib import import_module
from operator import attrgetter
from pathlib import Path

import cloudpickle
import pytest

import coterie
from coterie._base import former
from coterie._cluster.connect.following import connect_following
from coterie._distributed import tasks as cluster_tasks
from support.serialization import pickle_samples as samples

DATA = Path(__file__).parents[2] / "data"
#: The private paths in the pickles of each release that has a record of them.
RECORDED_PATHS = {
    version: set((DATA / f"release-{version}" / "pickled-paths.txt").read_text().split())
    for version in ("0.6.0", "0.9.0", "0.10.0", "0.11.0")
}
#: The private paths that pickles of handles and rings may name. A new class that they need gets a public name.
FROZEN = RECORDED_PATHS["0.11.0"]
REMEDY = "give a new class a public name; after a move, see CONTRIBUTING.md"


def load(path: str) -> object:
    module, name = path.split(":")
    return attrgetter(name)(import_module(module))


def unknown(paths: set[str]) -> set[str]:
    """Return the paths that are neither public nor frozen."""
    return {
        path
        for path in paths - FROZEN
        for module, name in [path.split(":")]
        if "._" in module or name not in import_module(module).__all__
    }


@pytest.mark.parametrize("connect", [coterie.connect, connect_following])
def test_the_pickles_of_handles_name_only_public_and_frozen_paths(cluster, connect) -> None:
    with connect(cluster.url, secret=cluster.secret, timeout=30) as client:
        paths = samples.names_in_pickles(samples.handles(client))
    for dumps in (pickle.dumps, cloudpickle.dumps):
        paths |= samples.names_in(samples.pickle_asynchronous_handles(cluster, dumps))
    assert "coterie.tasks._store:JobStore" in paths
    assert not unknown(paths), REMEDY


def test_the_pickles_of_rings_name_only_public_and_frozen_paths() -> None:
    rings = {kind.__name__: kind(["a", "b"]) for kind in (coterie.ConsistentHash, coterie.ring.Jump)}
    assert not unknown(samples.names_in_pickles(rings)), REMEDY


def test_the_guard_sees_a_private_path() -> None:
    paths = samples.names_in_pickles({"hook": former.FormerModules(), "ring": coterie.ConsistentHash(["a"])})
    assert unknown(paths) == {"coterie._base.former:FormerModules"}


@pytest.mark.parametrize("version", RECORDED_PATHS)
def test_each_path_in_the_pickles_of_a_release_loads(version) -> None:
    for path in sorted(RECORDED_PATHS[version]):
        try:
            assert load(path) is not None
        except ModuleNotFoundError as error:
            if error.name != "distributed":  # an optional dependency
                raise


@pytest.mark.parametrize("version", RECORDED_PATHS)
def test_tasks_that_a_release_has_pickled_run(version, monkeypatch) -> None:
    tasks, task, with_key = pickle.loads((DATA / f"release-{version}" / "tasks.pickle").read_bytes())
    monkeypatch.setenv("COTERIE_URL", "memory:recorded-tasks")
    with tasks.client:
        jobs = [task.enqueue(2, 3), with_key.enqueue(4, 5), with_key.enqueue(0, 0)]
        tasks.drain()
        assert [job.result(timeout=0) for job in jobs] == [5, 9, 9]


@pytest.mark.parametrize("module", former._MOVED_MODULES)
def test_every_target_of_a_former_module_exists(module: str) -> None:
    if module.startswith("tasks._django"):
        pytest.importorskip("django.tasks")
    # A name that no target has makes the hook import all of them.
    assert not hasattr(import_module(f"coterie.{module}"), "no_such_name")


def test_the_guard_sees_a_missing_target(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(former._MOVED_MODULES, "_removed", ("client", "_missing"))
    module = former.FormerModules().create_module(former.FormerModules().find_spec("coterie._removed"))
    with pytest.raises(ModuleNotFoundError, match="_missing"):
        hasattr(module, "no_such_name")


def test_the_entry_point_of_tasks_on_a_cluster_has_the_path_that_all_releases_use() -> None:
    assert cluster_tasks.ENTRY == "coterie._engine.graph:enter"
    assert load(cluster_tasks.ENTRY) is cluster_tasks.enter
