"""Arrays that the engine cannot represent: lengths are unknown, or the elements are objects or have a mask.

An operation on such an array is kept as a call. When the array is computed, the lengths become known one after
the other, and the call is made with ordinary arrays, so one implementation serves both cases.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from coterie.array._core import floating
from coterie.array._core.base import Array, arrays_in, new_array
from coterie.array._core.resolver import Resolver, Unresolved, unresolved_of
from coterie.array._core.types import ChunksLike, DTypeLike, Function, NDArray, Shape


class AwaitsLengths(Unresolved):
    """A call of a function on chunked arrays, made when their lengths are known.

    If `values` is given, the function gets it as an extra argument, with any arrays in it computed.
    """

    def __init__(
        self, function: Function, args: Sequence[object], kwargs: Mapping[str, object], values: object = None
    ) -> None:
        super().__init__(tuple(args), kwargs, values)
        self._function = function

    def runs(self) -> Sequence[object]:
        args, kwargs, values = self.inputs
        return [values, (args, kwargs)]

    def step(self, resolver: Resolver) -> object:
        args, kwargs, values = resolver.known(self.inputs)
        if values is not None:
            args = (*args, resolver.compute(values))
        return self._function(*args, **kwargs)


class AwaitsElements(AwaitsLengths):
    """A call of a function on whole NumPy arrays, made when the elements of its arguments are known."""

    def step(self, resolver: Resolver) -> Array | list[Array]:
        args, kwargs, _ = resolver.compute(resolver.known(self.inputs))
        with floating.quiet():
            result = self._function(*args, **kwargs)
        if isinstance(result, (tuple, list)):
            return [resolver.keep_result(one) for one in result]
        return resolver.keep_result(result)


class AwaitsBlocks(Unresolved):
    """A function that computes an array block by block.

    It takes the resolved `inputs`, and returns the elements, and the blocks' lengths as chunks.
    """

    def __init__(self, function: Callable[..., tuple[NDArray, ChunksLike]], *inputs: object) -> None:
        super().__init__(*inputs)
        self._function = function

    def step(self, resolver: Resolver) -> Array:
        compute = functools.partial(self._function, *resolver.known(self.inputs))
        shared = resolver.context.shared
        with np.errstate(all="ignore"):
            return resolver.keep_result(*(compute() if shared is None else shared.once(self, compute)))


class Part(Unresolved):
    """One of the arrays that an unresolved call returns."""

    def __init__(self, call: Unresolved, index: int) -> None:
        super().__init__()
        self.needs = [call]
        self.counts_on_demand = call.counts_on_demand
        self._index = index

    def step(self, resolver: Resolver) -> Array:
        result = resolver.resolve(self.needs[0])[self._index]
        return result if isinstance(result, Array) else resolver.keep_result(result)


def promise(unresolved: Unresolved, chunks: Sequence[Shape], dtype: DTypeLike | None) -> Array:
    """Return an unresolved array; unknown lengths are nan."""
    return new_array(None, tuple(chunks), np.dtype(dtype), unresolved)


def resolved_inputs(source: Array, ignored: tuple[type[Unresolved], ...] = ()) -> list[Array]:
    """Return the resolved arrays from which `source` is computed, or `[source]` if it is already resolved.

    The search stops at steps of the `ignored` classes.
    """
    if unresolved_of(source) is None:
        return [source]
    inputs = (one for step in steps_of(source, ignored) for one in arrays_in(step.inputs))
    return [one for one in inputs if unresolved_of(one) is None]


def steps_of(source: Array, ignored: tuple[type[Unresolved], ...] = ()) -> list[Unresolved]:
    """Return the steps that resolve an array, without those of the `ignored` classes and what only they need."""
    stack = [] if (last := unresolved_of(source)) is None else [last]
    seen = set(stack)
    steps = []
    while stack:
        step = stack.pop()
        if not isinstance(step, ignored):
            steps.append(step)
            stack += set(step.needs) - seen
            seen.update(step.needs)
    return steps
