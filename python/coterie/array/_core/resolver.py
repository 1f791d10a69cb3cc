"""Resolving arrays: running the steps that make their lengths and elements known."""

from __future__ import annotations

import collections
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from coterie.array._core.base import Array, arrays_in, map_arrays, state_of
from coterie.array._core.context import ComputeContext
from coterie.array._core.types import ChunksLike, NDArray


class Unresolved:
    """How to compute an array for which the engine has no expression yet."""

    #: Whether a function that needs an unknown length computes it, instead of raising an error.
    counts_on_demand = False

    def __init__(self, *inputs: object) -> None:
        # Copy the inputs, so that later assignments to the caller's arrays do not change the result.
        self.inputs = map_arrays(lambda array: array.copy(), inputs)
        self.needs = [one for one in map(unresolved_of, arrays_in(self.inputs)) if one is not None]
        for one in self.needs:
            one.check_as_input()
            self.counts_on_demand |= one.counts_on_demand

    def check_as_input(self) -> None:
        """Raise an error if another `Unresolved` cannot be computed from this one."""

    def runs(self) -> Sequence[object]:
        """Return the inputs, grouped by the run of the engine that reads them."""
        return [self.inputs]

    def step(self, resolver: Resolver) -> object:
        """Return the array, which may be unresolved in turn. `resolver` has already resolved this step's inputs."""
        raise NotImplementedError


def unresolved_of(thing: object) -> Unresolved | None:
    """Return how an unresolved array is computed; None for anything else."""
    unresolved = state_of(thing).unresolved if isinstance(thing, Array) else None
    return unresolved if isinstance(unresolved, Unresolved) else None


class Resolver:
    """Resolves the arrays of one computation, each of them only once.

    An array that is used several times is computed once and kept until its last use, so that a step does not repeat
    the work of all earlier steps. The exception is an array that is larger than any that had to be in memory so far.
    """

    def __init__(
        self,
        context: ComputeContext,
        compute: Callable[[list[Array]], Sequence[object]],
        from_numpy: Callable[[NDArray, ChunksLike], Array],
        keep_remotely: Callable[[Array], Array | None],
        share: Callable[[list[list[Array]]], list[tuple[Array, Array]]],
    ) -> None:
        #: The context in which the steps compute.
        self.context = context
        self._compute = compute
        self._from_numpy = from_numpy
        #: Persists an array on the cluster that runs the computation, or returns None if there is no cluster.
        self.keep_remotely = keep_remotely
        self._share = share
        # Inputs by their ids, each with the array that `sharing.replacements` has put in its place.
        self._replacements: dict[int, tuple[Array, Array]] = {}
        self._resolved: dict[Unresolved, Any] = {}
        self._memory: dict[int, tuple[Array, NDArray]] = {}
        self._taken: set[int] = set()  # the ids of the arrays whose elements the caller has
        self._uses: collections.Counter[Unresolved] = collections.Counter()
        self._largest = 0

    def expect(self, arrays: Sequence[Array]) -> None:
        """Announce all arrays that are wanted, before the first is resolved. Otherwise a shared input is dropped too soon."""
        self._expect(filter(None, map(unresolved_of, arrays)), arrays)

    def resolved(self, array: Array) -> Array:
        """Return an array that was announced, with all lengths known."""
        if (step := unresolved_of(array)) is None:
            return self._known(array)
        result = self.resolve(step)
        return result if isinstance(result, Array) else self.keep_result(result)

    def results(self, arrays: Sequence[Array]) -> list[Array | NDArray]:
        """Replace the arrays that were announced by their elements, or by arrays that the engine can compute."""
        resolved = [
            self.resolve(step) if (step := unresolved_of(one)) else self._known(one) for one in arrays
        ]
        return [self._take(one) if isinstance(one, Array) else one for one in resolved]

    def _expect(self, wanted: Iterable[Unresolved], others: Sequence[Array] = ()) -> None:
        """Count how often each array is used in resolving `wanted`, and keep what the steps and `others` share."""
        runs = [list(others)]
        stack = list(wanted)
        while stack:
            step = stack.pop()
            # Count a step's inputs only on its first use, because the step runs only once.
            if step not in self._uses:
                stack += step.needs
                runs += map(arrays_in, step.runs())
            self._uses[step] += 1
        self._replacements |= {id(pair[0]): pair for pair in self._share(runs)}

    def _for_several_uses(self, result: object) -> object:
        """Return a step's result in a form that several runs can read without calling a user's function again."""
        arrays = arrays_in(result)
        replacements = {id(old): new for old, new in self._share([arrays, arrays])}
        return map_arrays(lambda array: replacements.get(id(array), array), result)

    def resolve(self, unresolved: Unresolved) -> Any:
        """Return an unresolved array, or several, with all lengths known."""
        if unresolved not in self._uses:
            self._expect([unresolved])
        steps: dict[Unresolved, object] = {}
        stack = [unresolved]  # instead of recursion, as an expression may have thousands of steps
        while stack:
            top = stack[-1]
            if top in self._resolved:
                stack.pop()
                continue
            if missing := [one for one in top.needs if one not in self._resolved]:
                stack += missing
                continue
            # A step may return another unresolved array, and then stays on the stack until that array is
            # resolved. Cache the step's result, so that the step does not run twice.
            if top not in steps:
                steps[top] = top.step(self)
            result = steps[top]
            if (following := unresolved_of(result)) is not None and following is not top:
                if following not in self._resolved:
                    self._expect([following])
                    stack.append(following)
                    continue
                result = self._resolved[following]
            elif isinstance(result, Array) and self._uses[top] > 1 and result.size <= self._largest:
                result = self.keep_result(self.compute(result), result.chunks)
            self._resolved[top] = self._for_several_uses(result) if self._uses[top] > 1 else result
            for one in top.needs:
                self._forget(one)
        return self._resolved[unresolved]

    def waiting(self) -> list[Unresolved]:
        """Return the steps that this computation is known to need, and that have not been resolved."""
        return [one for one, uses in self._uses.items() if uses > 0 and one not in self._resolved]

    def _forget(self, unresolved: Unresolved) -> None:
        self._uses[unresolved] -= 1
        if not self._uses[unresolved]:
            # Drop the array after its last use, so that a long chain of steps holds only what it still needs.
            self._memory.pop(id(self._resolved.pop(unresolved)), None)

    def known(self, things: object) -> Any:
        """Replace the arrays among arguments by arrays whose lengths are known."""
        return map_arrays(self._known, things)

    def _known(self, array: Array) -> Array:
        if (unresolved := unresolved_of(array)) is None:
            return self._replacements[id(array)][1] if id(array) in self._replacements else array
        resolved: Array = self._resolved[unresolved]
        # Verify the lengths that were declared in advance. An expression like `x / len(x)` may already rely on them.
        pairs = zip(array.shape, resolved.shape, strict=False)
        if array.ndim == resolved.ndim and any(old != new and not math.isnan(old) for old, new in pairs):
            raise ValueError(
                f"an array turned out to have the shape {resolved.shape}, not {array.shape}; if it is from bincount(), "
                "minlength= has to be greater than each element, or left out"
            )
        return resolved

    def keep(self, array: Array, elements: NDArray) -> Array:
        """Remember the elements of an array, which need not be computed again."""
        # Arrays cannot be hashed. The entry holds the array, so that no other object gets its id.
        self._memory[id(array)] = array, elements
        self._largest = max(self._largest, elements.size)
        return array

    def keep_result(self, result: object, chunks: ChunksLike = -1) -> Array:
        """Return an array for a result of NumPy, and remember its elements."""
        is_element = not isinstance(result, (np.ndarray, np.generic))  # an element of an object array
        elements = boxed(result) if is_element else np.asarray(result)
        return self.keep(self._from_numpy(elements, chunks), elements)

    def _take(self, array: Array) -> Array | NDArray:
        """Return an array's elements for the caller to keep, or the array itself if they are not computed yet.

        With a memory limit, the array itself is returned even if it is computed, so that the engine checks the limit
        when it copies the elements.
        """
        if id(array) not in self._memory or (self.context.limit is not None and not array.dtype.hasobject):
            return array
        elements = self._memory[id(array)][1]
        # The caller may request an array twice, and two results must not share memory.
        if id(array) in self._taken:
            return elements.copy()
        self._taken.add(id(array))
        return elements

    def compute(self, things: object) -> Any:
        """Compute the arrays among arguments, whose lengths are known."""
        arrays = {id(one): one for one in arrays_in(things)}
        # Compute the arrays together, so that shared inputs are read only once.
        missing = {key: one for key, one in arrays.items() if key not in self._memory}
        computed = dict(zip(missing, self._compute(list(missing.values())) if missing else (), strict=True))
        computed |= {key: self._memory[key][1] for key in arrays.keys() - missing.keys()}
        return map_arrays(lambda one: computed[id(one)], things)


def boxed(element: object) -> NDArray:
    """Return a zero-dimensional array of objects. Unlike `np.asarray`, this does not look inside the element."""
    array = np.empty((), object)
    array[()] = element
    return array
