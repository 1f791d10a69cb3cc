"""Sends the script's definitions by value to workers that have also imported them, as dask.bag does.

The functions then see the globals that the script has set under its ``__main__`` guard. Imported objects keep
their identity: see `settings.copier`. A definition that cannot be copied is refused unless the worker has the same globals.
"""

from __future__ import annotations

import io
import sys
from abc import ABCMeta
from types import FunctionType, SimpleNamespace
from typing import Any, cast

from coterie._base.borrowed import stdlib
from coterie._serialization import by_value, introspection
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import Reducers
from coterie._serialization.settings.copier import Copier
from coterie._serialization.settings.digests import Digests, digest_module, find_differences, name_global
from coterie._serialization.settings.values import Scope, refuse_object
from coterie.exceptions import ConfigError

# In a worker: the globals that were the program's before a task ran, which may have changed them since.
_compared: set[str] = set()


class CopiedNamespace(WorkerNamespace):
    """Leaves to the workers only those definitions that they have `imported`, and that cannot be copied.

    With `is_compared`, workers compare the globals that these definitions use.
    """

    def __init__(self, imported: WorkerNamespace, *, is_compared: bool = True) -> None:
        super().__init__()
        self._imported = imported
        self._is_copied: dict[FunctionType | type, bool] = {}
        modules = [name for name in sys.modules.copy() if "main__" not in name and Scope().has_module(name)]
        self._copier = Copier([*modules, "__main__"], Scope())
        self._is_compared = is_compared
        # Why each definition cannot be copied, and the digests of the globals that it uses.
        self._uncopied: dict[FunctionType | type, tuple[str, Digests]] = {}

    def has(self, thing: FunctionType | type) -> bool:
        return self._is_left(thing) and not self.reduce_uncopied(thing)

    def reduce_uncopied(self, thing: Any) -> tuple[Any, ...] | None:
        if (
            self._is_compared
            and thing.__module__ == "__main__"
            and self._is_left(thing)
            and thing in self._uncopied
        ):
            return _compare_and_find, (thing.__qualname__, *self._uncopied[thing])
        return None

    def reduce_sentinel(self, thing: object) -> tuple[Any, ...] | None:
        kind: Any = type(thing)
        is_imported = any(module != "__main__" for module, *_ in self._copier.places.locate(thing))
        # The script's other objects are copied with its functions.
        is_sentinel = kind.__eq__ is object.__eq__ and kind.__module__ != "__main__"
        return self._copier.reduce(thing) if is_imported or is_sentinel else None

    def _is_left(self, thing: FunctionType | type) -> bool:
        if not self._imported.has(thing):
            return False
        if thing not in self._is_copied:
            self._try_to_copy(thing)
        return not self._is_copied[thing]

    def _try_to_copy(self, thing: FunctionType | type) -> None:
        attempt = _Attempt(self._imported)
        # multiprocessing's reducers would let all workers share one connection.
        refused = [io.TextIOWrapper, *(kind for kind in stdlib.REDUCERS if hasattr(kind, "fileno"))]
        reducers: Reducers = dict.fromkeys(refused, refuse_object)
        if memmap := getattr(sys.modules.get("numpy"), "memmap", None):
            reducers = {**reducers, memmap: lambda _: (tuple, ())}  # its file may be larger than the RAM
        nowhere = cast("io.BytesIO", SimpleNamespace(write=lambda _: None))
        try:
            by_value.Pickler(nowhere, attempt, lambda _: False, reducers).dump(thing)
        except Exception as error:  # noqa: BLE001 - whatever a user's class raises
            self._is_copied[thing] = False
            functions = filter(introspection.is_of_main, introspection.reached(thing)[0])
            names = {
                thing.__qualname__.partition(".")[0],
                *introspection.globals_of(functions, "LOAD_GLOBAL"),
            }
            self._uncopied[thing] = str(error), digest_module("__main__", names)
        else:
            self._is_copied |= attempt.is_copied


def _compare_and_find(name: str, reason: str, digests: Digests) -> object:
    """Return a definition of this worker's script, or raise `ConfigError` if one of its globals is not the program's."""
    new = {key: each for key, each in digests.items() if key not in _compared}
    if different := find_differences("__main__", new, digest_module("__main__", new)):
        names = sorted({f"__main__.{name_global(key)}" for _, key in different})
        raise ConfigError(
            f"{name} cannot be sent to the workers with its globals ({reason}), and their import of the script gives "
            f"other values to {', '.join(names)}: pass these as arguments, or name them in settings=[…]"
        )
    _compared.update(new)
    return introspection.inherited(name)


class _Attempt(WorkerNamespace):
    """Copies every definition that a pickle reaches, and records them."""

    def __init__(self, imported: WorkerNamespace) -> None:
        super().__init__()
        self._imported = imported
        self.is_copied: dict[FunctionType | type, bool] = {}

    def has(self, thing: FunctionType | type) -> bool:
        # A metaclass, as of enums and of an ORM's models, keeps state that a copy of the class would lack.
        has_metaclass = isinstance(thing, type) and type(thing) not in (type, ABCMeta)
        is_known = has_metaclass and self._imported.has(thing)
        self.is_copied[thing] = not is_known
        return is_known
