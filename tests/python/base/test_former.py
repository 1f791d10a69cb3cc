"""Pickles name only public paths and the frozen private paths of release 0.6.0, and old paths still resolve.

tests/releases/mixed/test_pickles.py has that release read this build's pickles.
"""

from __future__ import annotations

import pickle
import sys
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

RECORDED = Path(__file__).parents[2] / "data" / "release-0.6.0"
RECORDED_PATHS = (RECORDED / "pickled-paths.txt").read_text().split()
#: The private names in the pickles of lazy arrays that the record of 0.6.0 lacks, by module.
LATER_NAMES = {
    "_core.running": "engine_for",
    "_core.windows": "WindowFunction",
    "_interop.xarray": "_map_blocks",
    "_io.pickling": "_node",
    "_routines.histograms": "_Counts",
    "_routines.order_statistics": "_of_lines",
    "_routines.outputs": "Output _call_and_box _call_and_pack _unbox _unpack",
    "_routines.products": "_on_dense_windows",
    "_routines.reductions": "_complex",
    "_routines.windows": "_viewed _weighted",
}
LATER_PATHS = [
    f"coterie.array.{module}:{name}" for module, names in LATER_NAMES.items() for name in names.split()
]
#: The private paths that pickles may name. A new class that gets pickled needs a public name instead.
FROZEN = {*RECORDED_PATHS, *LATER_PATHS}
# These are caught before they reach a user.
INTERNAL_ERRORS = {"EntryTooLargeError", "_LockUnansweredError"}
REMEDY = "give a new class a public name; after a move, see PICKLED_PATHS in _base/former.py"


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
    assert "coterie._cluster.connect.jobs:JobStore" in paths
    assert not unknown(paths), REMEDY


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    "make", [samples.public_names, samples.recorded_objects, samples.bags, samples.arrays, samples.errors]
)
def test_other_pickles_name_only_public_and_frozen_paths(make, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    objects = {name: each for name, each in make().items() if name not in INTERNAL_ERRORS}
    assert len(objects) > 10
    assert not unknown(samples.names_in_pickles(objects)), REMEDY


def test_the_guard_sees_a_private_path() -> None:
    paths = samples.names_in_pickles({"hook": former.FormerModules(), "ring": coterie.ConsistentHash(["a"])})
    assert unknown(paths) == {"coterie._base.former:FormerModules"}


def test_each_frozen_path_leads_to_an_object_that_pickles_under_it() -> None:
    for path in sorted(FROZEN):
        try:
            value = load(path)
        except ModuleNotFoundError as error:
            if error.name == "distributed":  # an optional dependency
                continue
            raise
        for dumps in (pickle.dumps, cloudpickle.dumps):
            assert samples.names_in(dumps(value)) == {path}, REMEDY


def test_each_row_of_the_table_moves_frozen_paths() -> None:
    for paths, successor in former.PICKLED_PATHS.items():
        module, names = paths.split(":")
        assert module != successor
        assert {f"coterie.{module}:{name}" for name in names.split()} <= FROZEN


def test_a_module_can_move_out_of_a_package_that_is_gone(monkeypatch) -> None:
    monkeypatch.setitem(former.PICKLED_PATHS, "_gone.rings:Jump", "ring")
    try:
        assert load("coterie._gone.rings:Jump") is coterie.ring.Jump
    finally:
        del sys.modules["coterie._gone.rings"], sys.modules["coterie._gone"], coterie._gone


def test_tasks_that_the_release_has_pickled_run(monkeypatch) -> None:
    tasks, task, with_key = pickle.loads((RECORDED / "tasks.pickle").read_bytes())
    monkeypatch.setenv("COTERIE_URL", "memory:recorded-tasks")
    with tasks.client:
        jobs = [task.enqueue(2, 3), with_key.enqueue(4, 5), with_key.enqueue(0, 0)]
        tasks.drain()
        assert [job.result(timeout=0) for job in jobs] == [5, 9, 9]


@pytest.mark.parametrize("module", former._MOVED_MODULES)
def test_every_target_of_a_former_module_exists(module: str) -> None:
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
