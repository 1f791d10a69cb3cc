"""What type checkers see of a cached function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, overload

_P = ParamSpec("_P")
_Rest = ParamSpec("_Rest")
_R_co = TypeVar("_R_co", covariant=True)
_Instance = TypeVar("_Instance")


class CachedFunction(Protocol[_P, _R_co]):
    """A function that `Client.cached` has decorated."""

    __name__: str
    __qualname__: str
    __wrapped__: Callable[..., Any]

    async def __call__(self, *args: _P.args, **kwargs: _P.kwargs) -> _R_co:
        """Return the stored result, or compute it."""

    # It takes any arguments, because those that the cache ignores may be left out.
    async def invalidate(self, /, *args: object, **kwargs: object) -> None:
        """Delete the results for all equal arguments, in all processes."""

    async def delete(self) -> None:
        """Delete all results of this name, in all processes."""

    async def close(self) -> None:
        """Stop using this function in this process."""

    # The parameters are known only for a method of an instance. mypy cannot tell static and class methods from it.
    @overload
    def __get__(self, instance: None, owner: type, /) -> CachedFunction[..., _R_co]: ...
    @overload
    def __get__(
        self: Callable[Concatenate[_Instance, _Rest], object], instance: _Instance, owner: type, /
    ) -> CachedFunction[_Rest, _R_co]: ...
    @overload
    def __get__(self, instance: object, owner: type, /) -> CachedFunction[..., _R_co]: ...
