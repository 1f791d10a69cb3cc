"""Which definitions of the script a spawned worker has. It imports the script again, but skips the ``__main__`` guard."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from types import FunctionType

from coterie._serialization import introspection
from coterie._serialization.namespaces import WorkerNamespace

# Tells apart two definitions of one name: the first lines of a function and of those that it wraps. Empty for a class.
Origin = tuple[int, ...]
Definitions = dict[str, Origin]


def definitions() -> Definitions:
    """Return the functions and classes of this process's ``__main__``. A worker sends them to its pool."""
    items = list(vars(sys.modules["__main__"]).items())
    kinds = (FunctionType, type, introspection.Cached)
    return {name: _origin(thing) for name, thing in items if issubclass(type(thing), kinds)}


def is_script_importable() -> bool:
    """Return whether a spawned worker imports ``__main__``."""
    # multiprocessing never imports the `__main__.py` of a directory or package in a child, because the whole file
    # would run.
    name = getattr(vars(sys.modules["__main__"]).get("__spec__"), "name", "")
    return name.rpartition(".")[2] != "__main__" and has_main_file()


def has_main_file() -> bool:
    """Return whether ``__main__`` is a module or an existing script, which a child can find."""
    main = vars(sys.modules["__main__"])
    return main.get("__spec__") is not None or os.path.exists(main.get("__file__") or "")  # noqa: PTH110 - pathlib loads slowly


class ImportedNamespace(WorkerNamespace):
    """For workers that import the script again. `has` says whether they have a definition of a name."""

    def __init__(self, has: Callable[[str, Origin], bool]) -> None:
        super().__init__()
        self._has = has

    def has(self, thing: FunctionType | type) -> bool:
        if not introspection.has_its_name(thing):
            return False
        name = thing.__qualname__.partition(".")[0]
        return self._has(name, _origin(introspection.inherited(name)))


def is_unconditional(name: str, origin: Origin) -> bool:
    """Return whether the script defines a name outside any block, so that there is no need to wait for a worker."""
    from coterie._serialization import script  # only the calls that precede the first worker need it

    return script.is_unconditional(name, origin)


def _origin(thing: object) -> Origin:
    layers = () if isinstance(thing, type) else introspection.walk([thing], introspection.wrapped)
    return tuple(each.__code__.co_firstlineno for each in layers if type(each) is FunctionType)
