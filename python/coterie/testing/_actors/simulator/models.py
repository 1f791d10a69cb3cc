"""The code that a test has named as atomic."""

from __future__ import annotations

import inspect
from collections.abc import Collection
from types import FrameType
from typing import Any

from coterie._base.inspection.frames import callers
from coterie.testing._actors.simulator.objects import is_a


class Models:
    """Classes, functions and modules that run in one piece, with all that they call."""

    def __init__(self, models: Collection[Any]) -> None:
        self._prefixes = tuple(map(_prefix_of, models))
        self._classes = tuple(it for it in models if isinstance(it, type))
        self._inherited = tuple(_prefix_of(base) for kind in self._classes for base in kind.__mro__[1:])

    def are_running(self) -> bool:
        """Return whether the calling thread is inside one of them."""
        return bool(self._prefixes) and any(map(self._has, callers(inspect.currentframe())))

    def _has(self, frame: FrameType) -> bool:
        code = frame.f_code
        name = f"{frame.f_globals.get('__name__')}.{code.co_qualname}."
        if name.startswith(self._prefixes):
            return True
        if not (code.co_argcount and name.startswith(self._inherited)):
            return False
        owner: Any = frame.f_locals.get(code.co_varnames[0])
        return issubclass(owner if is_a(owner, type) else type(owner), self._classes)


def is_model(value: object) -> bool:
    """Return whether a value can be named as atomic."""
    if isinstance(value, str):
        return bool(value)
    return isinstance(value, type) or (callable(value) and hasattr(inspect.unwrap(value), "__code__"))


def _prefix_of(model: Any) -> str:
    if isinstance(model, str):
        return f"{model}."
    if isinstance(model, type):
        return f"{model.__module__}.{model.__qualname__}."
    function = inspect.unwrap(model)
    return f"{function.__globals__.get('__name__')}.{function.__code__.co_qualname}."
