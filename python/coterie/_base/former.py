"""Keeps the paths in pickles the same when files move, so that releases can read each other's pickles."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import ModuleType

# The private paths in the pickles of release 0.6.0, and the module that defines each of these names now. All modules are
# relative to `coterie`. The left side is frozen: a new class that pickles name needs a public name instead.
# After you move a name, change the right side, and call `keep_pickled_paths` at the end of its new module.
PICKLED_PATHS = {
    "_base.simulated:PerProcess": "_base.simulated",
    "_cluster.backends.etcd.statuses:LeaseExistsError LeaseNotFoundError": "_cluster.backends.etcd.statuses",
    "_cluster.backends.etcd.statuses:OldLoginError": "_cluster.backends.etcd.statuses",
    "_cluster.backends.keys:TooLargeError": "_cluster.backends.keys",
    "_cluster.client.connections:Origin Origin.client Origin.kv": "_cluster.client.connections",
    "_cluster.connect.asynchronous.client:connect": "_cluster.connect.asynchronous.client",
    "_cluster.connect.environment:DefaultSeconds DefaultText": "_cluster.connect.environment",
    "_cluster.connect.jobs:JobStore TaskSpec _Space": "tasks._store",
    "_cluster.connect.synchronous.client:connect": "_cluster.connect.synchronous.client",
    "_cluster.local.cluster:Cluster": "_cluster.local.cluster",
    "_cluster.member.awaitable:embed": "_cluster.member.awaitable",
    "_cluster.member.embedded:embed": "_cluster.member.embedded",
    "_cluster.member.member:Member": "_cluster.member.member",
    "_cluster.member.namesakes:NamesakeRunsError": "_cluster.member.namesakes",
    "_cluster.recipes.asynchronous.mirrors:Source": "_cluster.recipes.following.asynchronous.followers",
    "_cluster.recipes.asynchronous.objects:_unpickled": "_cluster.recipes.objects.asynchronous.objects",
    "_cluster.recipes.caches.results:Budget Keys": "_cluster.recipes.caches.results",
    "_cluster.recipes.caches.synchronous.caches:_Cache _Cache.close": "_cluster.recipes.caches.synchronous.caches",
    "_cluster.recipes.caches.synchronous.caches:_Cache.delete": "_cluster.recipes.caches.synchronous.caches",
    "_cluster.recipes.caches.synchronous.caches:_Cache.invalidate": "_cluster.recipes.caches.synchronous.caches",
    "_cluster.recipes.caches.synchronous.caches:_Cache.invalidate_method": "_cluster.recipes.caches.synchronous.caches",
    "_cluster.recipes.counters:FrozenTally Tally": "_cluster.recipes.counters",
    "_cluster.recipes.objects.methods:reads": "_cluster.recipes.objects.methods",
    "_cluster.recipes.queues.backlog:Layout": "_cluster.recipes.queues.backlog",
    "_cluster.recipes.results:Method": "_cluster.recipes.caches.results",
    "_cluster.recipes.synchronous.mirrors:Source": "_cluster.recipes.following.synchronous.followers",
    "_cluster.recipes.synchronous.objects:_unpickled": "_cluster.recipes.objects.synchronous.objects",
    "_cluster.recipes.transactions.asynchronous.databases:recover transaction": "_cluster.recipes.transactions.asynchronous.databases",
    "_cluster.recipes.transactions.commit:three_phase_commit": "_cluster.recipes.transactions.commit",
    "_cluster.recipes.transactions.commit:two_phase_commit": "_cluster.recipes.transactions.commit",
    "_cluster.recipes.transactions.synchronous.databases:recover transaction": "_cluster.recipes.transactions.synchronous.databases",
    "_coterie:ArrayNode SimOutbox SimRandom array_bins": "_coterie",
    "_engine.choice:use_engine": "_distributed.choice",
    "_engine.dask:_ReconnectingError": "_distributed.dask",
    "_pool.asynchronous:Pool": "_pool.asynchronous",
    "_pool.executor:BrokenWorkerError Executor Future": "_pool.executor",
    "_pool.pool:Pool": "_pool.pool",
    "_pool.results:AsyncResult": "_pool.results",
    "_pool.runtime:TerminatedError": "_pool.runtime",
    "array._array:_rebuilt _unpickled": "array._array",
    "array._core.base:from_node map_arrays new_array": "array._core.base",
    "array._core.calls:_computing as_numpy node": "array._core.calls",
    "array._core.cluster.plan:UnpicklableError": "array._distributed.plan",
    "array._core.cluster.programs:Program": "array._distributed.programs",
    "array._core.expressions:BlockFunction Opaque": "array._core.expressions",
    "array._core.masks:Masked": "array._core.masks",
    "array._core.selection:Filtered": "array._core.selection",
    "array._core.sources:declared exact fitting": "array._core.validation",
    "array._core.threads:inside": "array._core.threads",
    "array._core.tracing:Traced": "array._core.tracing",
    "array._core.unresolved:AwaitsBlocks AwaitsElements AwaitsLengths Part": "array._core.unresolved",
    "array._interop.dask:from_dask from_delayed": "array._dask.collection",
    "array._interop.xarray:_fitted": "array._interop.xarray",
    "array._io.files:to_hdf5 to_zarr": "array._io.files",
    "array._io.pickling:_nodes": "array._io.pickling",
    "array._io.storing:store to_npy_stack": "array._io.storing",
    "array._routines.arguments:_Gap key_along of_block": "array._routines.arguments",
    "array._routines.blocks:Plan Plan.call _after_inputs _listed _with_values": "array._routines.blocks",
    "array._routines.blocks:blockwise call_blocks map_blocks": "array._routines.blocks",
    "array._routines.creation:asanyarray asarray from_array": "array._routines.creation",
    "array._routines.gufuncs:_vectorized": "array._routines.gufuncs",
    "array._routines.histograms:_within": "array._routines.histograms",
    "array._routines.indexing:_NonzeroIndices": "array._routines.indexing",
    "array._routines.order_statistics:_merged _top _without_nan": "array._routines.order_statistics",
    "array._routines.overlap:map_overlap": "array._routines.overlap",
    "array._routines.products:alone": "array._routines.products",
    "array._routines.reductions:_joined _pushed reduction": "array._routines.reductions",
    "array._routines.shapes:broadcast_to concatenate moveaxis stack": "array._routines.shapes",
    "array.fft:_of_reals": "array.fft",
    "array.linalg:_lapack": "array.linalg",
    "array.overlap:_same": "array.overlap",
    "bag._bag:map_bags map_partitions": "bag._bag",
    "bag._bundles:ChangedError": "bag._bundles",
    "bag._creation:bag_range concat from_delayed from_sequence zip_bags": "bag._creation",
    "bag._csv:Format rows": "bag._csv",
    "bag._elements:Pairing Skips _item accumulated all_moments applied decoded filtered flattened": "bag._elements",
    "bag._elements:folded halved largest largest_of_all length map_value mapped mapped_together": "bag._elements",
    "bag._elements:mean merged_results moments on_list only partition reduced root sampled": "bag._elements",
    "bag._elements:frame starmapped summed variance zipped": "bag._elements",
    "bag._files:Text": "bag._files",
    "bag._joins:joined_by_size": "bag._joins",
    "bag._keys:add_first add_folded add_up add_values combined count folded gather keyed looked_up": "bag._keys",
    "bag._keys:merged scatter total whole": "bag._keys",
    "bag._known:Lines": "bag._known",
    "bag._lazy:compute": "bag._lazy",
    "bag._mapreduce:mapreduce": "bag._mapreduce",
    "bag._parquet:records": "bag._parquet",
    "bag._reading:read_csv read_json read_parquet read_text": "bag._reading",
    "bag._sorting:cuts ordered ranges sample": "bag._sorting",
    "bag._tasks:Call Piece Task alone as_returned as_tuple exchanged joined": "bag._tasks",
    "check._models:REFUSED UNHEARD": "check._models",
    "check._verdict:linearizable": "check._verdict",
    "exceptions:_MembersFullError _rebuild": "exceptions",
    "ml._selection:accuracy_score train_test_split": "ml._selection",
    "ring:_restore": "ring._ring",
    "sim._diagram.choice:Choice": "sim._diagram.choice",
    "sim._diagram.story:Mark Message Part": "sim._diagram.story",
    "sim._player.recording:Entry Event Message State": "sim._player.recording",
    "sim._world:replay": "sim._world",
    "tasks._running:current_job": "tasks._running",
    "tasks._schedules:Cron": "tasks._schedules",
    "testing._actors.search:actors": "testing._actors.search",
    "testing._runner:UnfitTestError replay": "testing._runner",
    "testing._worlds:worlds": "testing._worlds",
    "textbook._by_hand:Exchange": "textbook._by_hand",
    "textbook._ledger:picture verify_ledger": "textbook._ledger",
    "textbook._paxos:paxos": "textbook._paxos",
    "textbook._playing:play": "textbook._playing",
    "textbook._raft:raft": "textbook._raft",
    # Since 0.7.0, in lazy arrays of functions with several outputs.
    "array._routines.outputs:Output _call_and_box _call_and_pack _unbox _unpack": "array._routines.outputs",
    # Since 0.9.0, in lazy arrays of windows, medians, counts and complex sums.
    "array._core.windows:WindowFunction": "array._core.windows",
    "array._routines.histograms:_Counts": "array._routines.histograms",
    "array._routines.order_statistics:_of_lines": "array._routines.order_statistics",
    "array._routines.products:_on_dense_windows": "array._routines.products",
    "array._routines.reductions:_complex": "array._routines.reductions",
    "array._routines.windows:_viewed _weighted": "array._routines.windows",
}

# Packages that were renamed as a whole. Each of their modules can still be imported by its former path.
_RENAMED_PACKAGES = {"_engine": "_distributed", "array._core.cluster": "array._distributed"}

# The tables below are for paths that this release reads, but no longer writes.

# The modules that stood directly in `_cluster.recipes`, by the package that has them now.
_RECIPES = {
    "barriers": ("arrivals",),
    "caches": ("results",),
    "following": ("copies",),
    "objects": (
        "attributes", "fingerprints", "imports", "methods", "object_copies", "plain", "proxies", "records",
    ),
    "pickling": ("pickles", "shapes"),
    "queues": ("backlog",),
    "services": ("rosters",),
    "transactions": ("commit", "databases", "parts"),
}  # fmt: skip

# The modules of `_cluster.recipes.asynchronous` and its twin. `*` stands for the name of that directory.
_WAITING_RECIPES = {
    "barriers": ("barriers.*.barriers",),
    "caches": ("caches.*.caches", "caches.results"),
    "calls": ("objects.*.calls",),
    "choosers": ("queues.*.choosers",),
    "databases": ("transactions.*.databases",),
    "drivers": ("transactions.*.drivers",),
    "mirrors": ("following.*.followers", "mirrors.*.mirrors"),
    "objects": ("objects.*.objects",),
    "queues": ("queues.*.queues", "queues.*.consumers"),
    "services": ("services.*.services",),
}


def _objects(*modules: str) -> tuple[str, ...]:
    return tuple(f"_cluster.recipes.objects.{module}" for module in modules)


# Maps each old module or package to the modules that its contents have moved to. Those modules are searched
# in order, and the first match wins. All paths are relative to `coterie`.
_HOMES = {
    "_client.asynchronous": ("aio",),
    "_client": ("client", ""),
    **{
        f"_cluster.recipes.{name}": (f"_cluster.recipes.{package}.{name}",)
        for package, names in _RECIPES.items()
        for name in names
    },
    **{
        f"_cluster.recipes.{twin}.{name}": tuple(f"_cluster.recipes.{home}".replace("*", twin) for home in homes)
        for twin in ("asynchronous", "synchronous")
        for name, homes in _WAITING_RECIPES.items()
    },
    "_cluster.recipes.logs": _objects("logs", "outbox", "positions", "reads", "snapshots"),
    "_cluster.recipes.replicas": _objects("replicas", "errors", "histories"),
    "_cluster.recipes.consumers": ("_cluster.recipes.queues.items",),
    "_cluster.recipes.asynchronous": (),
    "_cluster.recipes.synchronous": (),
    "_commit": ("",),
    "_diagram": ("sim._diagram.choice", "sim._diagram.story", "sim"),
    "_histories": ("check",),
    "_member": ("",),
    **{f"_pool.{name}": (f"_serialization.{name}",) for name in ("by_value", "initialized")},
    "_pool.reach": ("_serialization.introspection",),
    "_proxy": ("balance",),
    "aio._embed": ("aio",),
    **{f"array._core.{name}": (f"array._dask.{name}",) for name in ("backups", "replay")},
    **{f"array._core.{name}": (f"array._sources.{name}",) for name in ("portable", "stored", "zarr_codecs")},
    "array._core.dask_graphs": ("array._dask.graphs",),
    "array._core.remote_reads": ("array._sources.selected_reads",),
    "array._core.sources": ("array._sources.readers",),
    "array._interop.dask_tasks": ("array._dask.tasks",),
    "array._interop.lazy_writes": ("array._dask.lazy_writes",),
    "array._standard": ("array._routines.array_api",),
    "array._xarray": ("array._interop.xarray",),
    **{f"array._{name}": ("array",) for name in ("files", "running", "statistics", "storing")},
    **{
        f"array._{name}": (f"array._routines.{name}", "array")
        for name in (
            "blocks", "creation", "elementwise", "groups", "gufuncs", "indexing", "overlap", "products", "reductions",
            "shapes", "ufuncs",
        )
    },
}  # fmt: skip


_TEXTBOOK_NAMES = frozenset(
    {
        "DistributedSystem",
        "Node",
        "Paxos",
        "PaxosAcceptor",
        "PaxosProposer",
        "Raft",
        "RaftFollower",
        "RaftLeader",
        "paxos",
    }
)


def keep_pickled_paths(module: str) -> None:
    """Make the classes and functions that have moved into a module pickle under their paths in `PICKLED_PATHS`."""
    for paths, home in PICKLED_PATHS.items():
        if f"coterie.{home}" == module:
            former, _, names = paths.partition(":")
            # cloudpickle sends a class by value unless its module is loaded.
            import_module(f"coterie.{former}")
            for name in names.split():
                attrgetter(name)(sys.modules[module]).__module__ = f"coterie.{former}"


def _find_homes(module: str) -> list[str] | None:
    """Return the modules that define the names of a former module or package; None if there was no such module."""
    frozen = [(paths.partition(":")[0], home) for paths, home in PICKLED_PATHS.items()]
    homes = [home for former, home in frozen if former == module]
    for former, package in _RENAMED_PACKAGES.items():
        if f"{module}.".startswith(f"{former}."):
            return [*homes, package + module.removeprefix(former)]
    for former, earlier_homes in _HOMES.items():
        if f"{module}.".startswith(f"{former}."):
            return [*homes, *earlier_homes]
    is_package = any(former.startswith(f"{module}.") for former, _ in frozen)
    return homes if homes or is_package else None


def remedy_for(name: str) -> str | None:
    """Return how to import a classic name that a program has looked for in `coterie` itself."""
    return f"use: from coterie.textbook import {name}" if name in _TEXTBOOK_NAMES else None


class FormerModules:
    """A last-resort import hook that builds each former module from the modules that now define its names."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        package, _dot, module = name.partition(".")
        if package == "coterie" and (remedy := remedy_for(module)):
            # `from coterie import Paxos` comes here last. It would replace the message of an `AttributeError`.
            raise ImportError(f"cannot import name {module!r} from 'coterie'; {remedy}", name=name)
        if package != "coterie" or (homes := _find_homes(module)) is None:
            return None
        return ModuleSpec(name, self, loader_state=homes, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        def search(name: str) -> object:
            for home in () if name.startswith("__") else spec.loader_state:
                if (value := getattr(import_module(f"coterie.{home}".rstrip(".")), name, None)) is not None:
                    return value
            raise AttributeError(f"module {spec.name!r} has no attribute {name!r}")

        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = search
        return module

    def exec_module(self, module: ModuleType) -> None:
        pass
