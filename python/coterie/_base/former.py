"""Keeps stored pickles loadable when files move."""

from __future__ import annotations

from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_TWINS = {"asynchronous": "async", "synchronous": "sync"}


def _moved(former: str, package: str, names: str) -> dict[str, tuple[str, ...]]:
    """Return the rows for modules that have kept their names in another package."""
    return {f"{former}.{name}": (f"{package}.{name}",) for name in names.split()}


def _recipes(*modules: str) -> tuple[str, ...]:
    return tuple(f"_cluster.recipes.{module}" for module in modules)


# Each former module or package, and the modules in which its names are searched, in order. The first row that matches
# a path applies. `.*` stands for the rest of that path, if a package was renamed as a whole. All modules are relative
# to `coterie`.
_MOVED_MODULES = {
    "_client.asynchronous": ("aio",),
    "_client": ("client", ""),
    "_cluster.connect.jobs": ("tasks._store",),
    **_moved("_cluster.recipes", "_cluster.recipes.caches", "results"),
    **_moved("_cluster.recipes", "_cluster.recipes.objects", "attributes fingerprints imports methods"),
    **_moved("_cluster.recipes", "_cluster.recipes.objects", "object_copies plain proxies records"),
    **_moved("_cluster.recipes", "_cluster.recipes.pickling", "pickles shapes"),
    "_cluster.recipes.backlog": ("_base.former",),
    "_cluster.recipes.queues.backlog": ("_base.former",),
    **_moved("_cluster.recipes", "_cluster.recipes.transactions", "commit databases parts"),
    **{
        f"_cluster.recipes.{twin}.{name}": _recipes(*modules)
        for twin, suffix in _TWINS.items()
        for name, modules in {
            "barriers": [f"barriers_{suffix}"],
            "caches": [f"caches.caches_{suffix}", "caches.results"],
            "calls": [f"objects.calls_{suffix}"],
            "databases": [f"transactions.databases_{suffix}"],
            "drivers": [f"transactions.drivers_{suffix}"],
            "mirrors": [f"followers_{suffix}", f"mirrors_{suffix}"],
            "objects": [f"objects.objects_{suffix}"],
            "queues": [f"queues.queues_{suffix}", f"queues.consumers_{suffix}"],
            "services": [f"services_{suffix}"],
        }.items()
    },
    **{
        f"_cluster.{package}.{twin}": (f"_cluster.{package}.{module}_{suffix}",)
        for twin, suffix in _TWINS.items()
        for package, module in {
            "connect": "client", "recipes.caches": "caches", "recipes.transactions": "databases"
        }.items()
    },
    "_cluster.recipes.logs": _recipes(
        "objects.logs", "objects.outbox", "objects.positions", "objects.reads", "objects.snapshots"
    ),
    "_cluster.recipes.replicas": _recipes("objects.replicas", "objects.errors", "objects.histories"),
    "_cluster.recipes.consumers": _recipes("queues.items"),
    "_cluster.recipes.asynchronous": (),
    "_cluster.recipes.synchronous": (),
    "_cluster.recipes.rates": _recipes("rate_limits.rates"),
    "_commit": ("",),
    "_diagram": ("sim._diagram.choice", "sim._diagram.story", "sim"),
    "_engine": ("_distributed.*",),
    "_histories": ("check",),
    "_member": ("",),
    **_moved("_pool", "_serialization", "by_value initialized"),
    "_pool.reach": ("_serialization.introspection",),
    "_proxy": ("balance",),
    "aio._embed": ("aio",),
    **_moved("array._core", "array._runtime", "containers dispatch inference running"),
    **_moved("array._core", "array._sources", "portable stored zarr_codecs"),
    "array._core.cluster": ("array._distributed.*",),
    "array._core.dask_graphs": ("array._dask.graphs",),
    "array._core.foreign": ("array._runtime.foreign", "array._dask.inputs"),
    "array._core.remote_reads": ("array._sources.selected_reads",),
    "array._core.sources": ("array._core.validation", "array._sources.readers"),
    "array._interop.dask": ("array._dask.collection",),
    "array._interop.dask_tasks": ("array._dask.tasks",),
    "array._interop.lazy_writes": ("array._dask.lazy_writes",),
    "array._interop.xarray": ("array._chunk_manager",),
    **_moved("array._io", "array._distributed", "pickling"),
    "array._standard": ("array._routines.array_api",),
    "array._xarray": ("array._chunk_manager",),
    **{f"array._{name}": ("array",) for name in ("files", "running", "statistics", "storing")},
    **{
        f"array._{name}": (f"array._routines.{name}", "array")
        for name in (
            "blocks", "creation", "elementwise", "groups", "gufuncs", "indexing", "overlap", "products", "reductions",
            "shapes", "ufuncs",
        )
    },
    "tasks._api": ("tasks._program.api",),
    "tasks._batches": ("tasks._options",),
    "tasks._current": ("tasks._process.current",),
    "tasks._django": ("django._tasks",),
    "tasks._django_tests": ("django._test_runner",),
    "tasks._jobs": ("tasks._program.job",),
    "tasks._running": ("tasks._process.running", "tasks._process.current"),
    "tasks._task": ("tasks._program.task",),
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


class Layout:
    """Stands for the keys of a queue in the pickles of `Tasks` objects up to 0.11.0. Nothing reads it."""


def _find_successors(module: str) -> list[str] | None:
    """Return the modules that define the names of a former module or package; None if there was no such module."""
    for former, others in _MOVED_MODULES.items():
        if f"{module}.".startswith(f"{former}."):
            rest = module.removeprefix(former)
            return [other.replace(".*", rest) for other in others]
    return None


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
        if package != "coterie" or (successors := _find_successors(module)) is None:
            return None
        return ModuleSpec(name, self, loader_state=successors, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        def search(name: str) -> object:
            for successor in () if name.startswith("__") else spec.loader_state:
                value = getattr(import_module(f"coterie.{successor}".rstrip(".")), name, None)
                if value is not None:
                    return value
            raise AttributeError(f"module {spec.name!r} has no attribute {name!r}")

        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = search
        return module

    def exec_module(self, module: ModuleType) -> None:
        pass
