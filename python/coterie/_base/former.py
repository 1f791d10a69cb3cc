"""Keeps the private modules of earlier releases importable, because old pickles refer to them."""

from __future__ import annotations

from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

# Maps each old module or package to the modules that its contents have moved to. Those modules are searched
# in order, and the first match wins. All paths are relative to `coterie`.
_HOMES = {
    "_client.asynchronous": ("aio",),
    "_client": ("client", ""),
    "_commit": ("",),
    "_diagram": ("sim._diagram.choice", "sim._diagram.story", "sim"),
    "_histories": ("check",),
    "_member": ("",),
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
