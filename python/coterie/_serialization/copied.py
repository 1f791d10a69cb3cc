"""Sends the script's definitions by value to workers that have also imported them, as dask.bag does.

The functions then see the globals that the script has set under its ``__main__`` guard. Imported objects are not
copied: see `constants`.
"""

from __future__ import annotations

import io
from abc import ABCMeta
from types import FunctionType, SimpleNamespace
from typing import Any, cast

from coterie._base.borrowed import stdlib
from coterie._base.warning import warn_caller
from coterie._serialization import by_value
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.constants import Constants
from coterie._serialization.settings.descriptions import refuse_object


class CopiedNamespace(WorkerNamespace):
    """Leaves to the workers only those definitions that they have `imported`, and that cannot be copied."""

    def __init__(self, imported: WorkerNamespace) -> None:
        super().__init__()
        self._imported = imported
        self._is_copied: dict[FunctionType | type, bool] = {}
        self._constants = Constants(imported)

    def has(self, thing: FunctionType | type) -> bool:
        if not self._imported.has(thing):
            return False
        if thing not in self._is_copied:
            self._try_to_copy(thing)
        return not self._is_copied[thing]

    def reduce_sentinel(self, thing: object) -> tuple[Any, ...] | None:
        return self._constants.reduce(thing)

    def _try_to_copy(self, thing: FunctionType | type) -> None:
        attempt = _Attempt(self._imported)
        # multiprocessing's reducers would let all workers share one connection.
        refused = [io.TextIOWrapper, *(kind for kind in stdlib.REDUCERS if hasattr(kind, "fileno"))]
        nowhere = cast("io.BytesIO", SimpleNamespace(write=lambda _: None))
        try:
            by_value.Pickler(nowhere, attempt, lambda _: False, dict.fromkeys(refused, refuse_object)).dump(
                thing
            )
        except Exception as error:  # noqa: BLE001 - whatever a user's class raises
            self._is_copied[thing] = False
            warn_caller(
                f"{thing.__qualname__} uses a global that cannot be sent to the workers ({error}). So it sees the "
                "globals of their own import of the script, without the changes under `if __name__ == '__main__':`. "
                "Pass such values as arguments."
            )
        else:
            self._is_copied |= attempt.is_copied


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
