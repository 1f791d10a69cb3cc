"""Brings the modules beside the script to the workers of a cluster, as source text.

A worker uses such a text only if it cannot import the module otherwise.
"""

from __future__ import annotations

import contextlib
import hashlib
import linecache
import pickle
import sys
import weakref
from importlib.machinery import ModuleSpec
from importlib.util import decode_source
from pathlib import Path
from types import ModuleType
from typing import Any

# On a worker: what clients have sent, by its digest.
received: weakref.WeakValueDictionary[str, Modules] = weakref.WeakValueDictionary()
# On a client: the length of `sys.modules` at the last search, and the specs and the modules that it gave.
_search: tuple[int, dict[str, Any], Modules | None] = (-1, {}, None)


class Modules:
    """The file name and the text of modules, by their names. Unpickling lets the process import them."""

    def __init__(self, sources: dict[str, tuple[str, str]]) -> None:
        self.sources, self.digest = sources, hashlib.sha256(pickle.dumps(sources)).hexdigest()[:16]

    def __reduce__(self) -> Any:
        return _receive, (self.sources,)

    def activate(self) -> None:
        """Import from these texts from now on, and forget the modules that came from other texts."""
        if self in sys.meta_path:
            return
        loaders = {name: getattr(sys.modules.get(name), "__loader__", None) for name in self.sources}
        # All or none, because an unchanged module may hold objects of a changed one.
        sent = {name: loader for name, loader in loaders.items() if isinstance(loader, Modules)}
        if any(loader.sources[name] != self.sources[name] for name, loader in sent.items()):
            for name in sent:
                sys.modules.pop(name, None)
        sys.meta_path[:] = [*(finder for finder in sys.meta_path if not isinstance(finder, Modules)), self]

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        if name not in self.sources:
            return None
        loader: Any = self
        return ModuleSpec(name, loader, is_package=self.sources[name][0].endswith("__init__.py"))

    def create_module(self, _: ModuleSpec) -> None:
        pass

    def exec_module(self, module: ModuleType) -> None:
        file, text = self.sources[module.__name__]
        module.__file__ = file
        linecache.cache[file] = (len(text), None, text.splitlines(keepends=True), file)  # for tracebacks
        exec(compile(text, file, "exec", dont_inherit=True), vars(module))  # noqa: S102 - an import


def _receive(sources: dict[str, tuple[str, str]]) -> Modules:
    modules = Modules(sources)
    modules = received.setdefault(modules.digest, modules)
    modules.activate()
    return modules


def of_script() -> Modules | None:
    """Return the modules that were imported from the script's directory; without a script, from the working one."""
    global _search  # noqa: PLW0603 - a cache
    count, specs, modules = _search
    # A module that was reloaded has a new spec.
    if count == len(sys.modules) and all(_spec(name) is spec for name, spec in specs.items()):
        return modules
    script = None if _spec("__main__") else getattr(sys.modules["__main__"], "__file__", None)
    root = Path(script).resolve().parent if script else Path.cwd()
    count, sources = len(sys.modules), {}
    for name in list(sys.modules):
        spec = _spec(name)
        if spec is None or spec.name != name or name.partition(".")[0] == "coterie":
            continue
        stem = "/".join([str(root), *name.split(".")])
        if spec.origin in (f"{stem}.py", f"{stem}/__init__.py"):
            with contextlib.suppress(OSError):  # it was deleted since
                sources[name] = (spec.origin, decode_source(Path(spec.origin).read_bytes()))
        elif spec.origin is None and stem in (spec.submodule_search_locations or ()):
            sources[name] = (f"{stem}/__init__.py", "")  # a namespace package
    if modules is None or modules.sources != sources:
        modules = Modules(sources) if sources else None
    _search = (count, {name: _spec(name) for name in sources}, modules)
    return modules


def _spec(name: str) -> Any:
    module = sys.modules.get(name)
    # Not by `getattr`, which would load a lazy module.
    is_module = issubclass(type(module), ModuleType)
    return object.__getattribute__(module, "__dict__").get("__spec__") if is_module else None
