"""The result of a shared object's method in the asyncio client, until it is awaited."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from types import CoroutineType
from typing import Any, NoReturn

from coterie._cluster.recipes.objects.methods import OPERATORS


class Pending(Coroutine[Any, Any, Any]):
    """A coroutine that raises when it is used as a value. A plain one is true, unequal to everything, and printable."""

    __slots__ = ("__weakref__", "_coroutine", "_find_loop", "_is_task_started", "_name")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], name: str, find_loop: Callable[[], Any]) -> None:
        self._coroutine = coroutine
        self._name = name
        self._find_loop = find_loop
        # A task calls `send` or `throw`, whereas `await` does not.
        self._is_task_started = False

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        self._is_task_started = True
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        self._is_task_started = True
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The class of native coroutines, because libraries such as AnyIO test with `inspect.iscoroutine`."""
        return CoroutineType

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("cr_", "__")):
            return getattr(self._coroutine, name)
        raise AttributeError(self._message())

    def __repr__(self) -> str:
        return f"<{self._name} of a shared object, not awaited>"

    def __bool__(self) -> bool:
        # The repr of a task tests its coroutine for truth, even before the task has started.
        if not (self._is_task_started or self._is_scheduled()):
            self._refuse()
        return True

    def _is_scheduled(self) -> bool:
        import asyncio  # the threaded client does not need it

        try:
            tasks = asyncio.all_tasks(self._find_loop())
        except RuntimeError:  # the object is not open yet, and no loop runs
            return False
        return any(task.get_coro() is self for task in tasks)

    def _message(self) -> str:
        return f"{self._name} of a shared object asks the cluster, so write `await` before you use its result"

    def _refuse(self, *_args: object, **_named: object) -> NoReturn:
        self.close()  # the error replaces Python's warning about a coroutine that was never awaited
        raise TypeError(self._message())


_CONVERSIONS = ["str", "format", "float", "index", "neg", "abs", "round", "reduce_ex"]
for _name in {*OPERATORS, *(f"__{name}__" for name in _CONVERSIONS)} - {"__bool__"}:
    setattr(Pending, _name, Pending._refuse)  # noqa: SLF001 - this completes the class
