"""Keeps the private modules of earlier releases importable, because old pickles refer to them."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TypeVar

_Named = TypeVar("_Named")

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
    "array._standard": ("array._routines.array_api",),
    "array._xarray": ("array._interop.xarray",),
    **{f"array._{name}": ("array",) for name in ("dask", "files", "running", "statistics", "storing")},
    **{
        f"array._{name}": (f"array._routines.{name}", "array")
        for name in (
            "blocks", "creation", "elementwise", "groups", "gufuncs", "indexing", "overlap", "products", "reductions",
            "shapes", "ufuncs",
        )
    },
}  # fmt: skip


def pickled_in(former: str) -> Callable[[_Named], _Named]:
    """Make a class or function that has moved keep its former module in pickles, so that earlier releases read them."""

    def rename(value: _Named) -> _Named:
        # cloudpickle sends a class by value unless its module is loaded.
        import_module(former)
        value.__module__ = former
        return value

    return rename


class FormerModules:
    """A last-resort import hook that builds each former module from the modules that now define its names."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        for former, homes in _HOMES.items():
            if f"{name}.".startswith(f"coterie.{former}."):
                return ModuleSpec(name, self, loader_state=homes, is_package=True)  # type: ignore[arg-type]
        return None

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
