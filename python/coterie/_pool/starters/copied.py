"""Sends the script's definitions by value to workers that have also imported them, as dask.bag does.

The functions then see the globals that the script has set under its ``__main__`` guard. A sentinel is not copied,
because functions compare it with ``is`` to what other modules return.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
from abc import ABCMeta
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NoReturn, cast

from coterie._base.borrowed import stdlib
from coterie._pool import by_value, forks, reach

_PLAIN = (type(None), bool, int, float, str, bytes)


class CopiedMain(reach.Main):
    """Leaves to the workers only those definitions that they have `imported`, and that cannot be copied."""

    def __init__(self, imported: reach.Main) -> None:
        super().__init__()
        self._imported = imported
        self._is_copied: dict[FunctionType | type, bool] = {}
        self._names = {id(value): name for name, value in list(vars(sys.modules["__main__"]).items())}

    def knows(self, thing: FunctionType | type) -> bool:
        if not self._imported.knows(thing):
            return False
        if thing not in self._is_copied:
            self._try_to_copy(thing)
        return not self._is_copied[thing]

    def reduce_sentinel(self, thing: object) -> tuple[Any, ...] | None:
        name = self._names.get(id(thing))
        if name is None or _global(name) is not thing:
            return None
        pickled = _pickle_of_sentinel(thing)
        return None if pickled is None else (_own_or_copy, (name, pickled))

    def _try_to_copy(self, thing: FunctionType | type) -> None:
        attempt = _Attempt(self._imported)
        # multiprocessing's reducers would let all workers share one connection.
        refused = [io.TextIOWrapper, *(kind for kind in stdlib.REDUCERS if hasattr(kind, "fileno"))]
        nowhere = cast("io.BytesIO", SimpleNamespace(write=lambda _: None))
        try:
            by_value.Pickler(nowhere, attempt, lambda _: False, dict.fromkeys(refused, _refuse)).dump(thing)
        except Exception as error:  # noqa: BLE001 - whatever a user's class raises
            self._is_copied[thing] = False
            forks.warn_caller(
                f"{thing.__qualname__} uses a global that cannot be sent to the workers ({error}). So it sees the "
                "globals of their own import of the script, without the changes under `if __name__ == '__main__':`. "
                "Pass such values as arguments."
            )
        else:
            self._is_copied |= attempt.is_copied


class _Attempt(reach.Main):
    """Copies every definition that a pickle reaches, and records them."""

    def __init__(self, imported: reach.Main) -> None:
        super().__init__()
        self._imported = imported
        self.is_copied: dict[FunctionType | type, bool] = {}

    def knows(self, thing: FunctionType | type) -> bool:
        # A metaclass, as of enums and of an ORM's models, keeps state that a copy of the class would lack.
        has_metaclass = isinstance(thing, type) and type(thing) not in (type, ABCMeta)
        is_known = has_metaclass and self._imported.knows(thing)
        self.is_copied[thing] = not is_known
        return is_known


def _global(name: str) -> object:
    return vars(sys.modules["__main__"]).get(name)


def _pickle_of_sentinel(thing: object) -> bytes | None:
    """Return the pickle of an object that compares by identity and holds only plain values; None for any other."""
    kind: Any = type(thing)
    has_reducer = kind in stdlib.REDUCERS or kind in copyreg.dispatch_table
    if has_reducer or kind.__module__ == "__main__" or not _has_default_behavior(kind):
        return None
    state = object.__getstate__(thing)
    # The state of an object with slots is a pair: its ``__dict__`` and its slots.
    tables: Any = state if isinstance(state, tuple) else (state,)
    if any(type(value) not in _PLAIN for table in tables if table for value in table.values()):
        return None
    try:
        return pickle.dumps(thing)
    except (AttributeError, TypeError, pickle.PicklingError):  # its class is local, or keeps state in C
        return None


def _has_default_behavior(kind: type) -> bool:
    """Return whether instances are compared and pickled as those of `object` are, and hold only attributes."""
    methods = ("__eq__", "__getstate__", "__reduce__", "__reduce_ex__")
    is_definition = issubclass(kind, (type, FunctionType, ModuleType))
    return not is_definition and all(getattr(kind, name) is getattr(object, name) for name in methods)


def _own_or_copy(name: str, pickled: bytes) -> object:
    """Return this worker's own global if it equals the one that was sent, or else a copy of that one."""
    own = _global(name)
    return own if _pickle_of_sentinel(own) == pickled else pickle.loads(pickled)


def _refuse(thing: object) -> NoReturn:
    raise TypeError(f"cannot pickle {type(thing).__name__!r} object")
