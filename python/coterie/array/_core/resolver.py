"""Resolving arrays: running the steps that make their lengths and elements known."""

from __future__ import annotations

import collections
import math
from collections.abc import Callable, Sequence
from typing import Any, cast

import numpy as np

from coterie._base.sizes import parse_bytes
from coterie.array._core.base import Array, arrays_in, map_arrays
from coterie.array._core.memory import from_numpy
from coterie.array._core.unresolved import Unresolved


class Resolver:
    """Resolves the arrays of one computation, each of them only once.

    What is used several times is computed and kept until its last use, unless it is larger than everything that
    had to be in memory so far. Without that, each step would repeat the work of all steps before it.
    """

    def __init__(
        self,
        compute: Callable[..., Sequence[Any]],
        memory_limit: float | str | None,
        keep_remotely: Callable[[Array], Array | None],
    ) -> None:
        self._compute = compute
        #: Persists an array on the cluster that computes; returns None without one.
        self.keep_remotely = keep_remotely
        self._resolved: dict[Unresolved, Any] = {}
        self._memory: dict[int, tuple[Array, np.ndarray[Any, Any]]] = {}
        self._uses: collections.Counter[Unresolved] = collections.Counter()
        self._largest = 0
        self.limit: float = math.inf if memory_limit is None else parse_bytes(memory_limit)

    def resolve_all(self, arrays: Sequence[Array]) -> list[Any]:
        """Replace unresolved arrays by their elements, or by arrays that the engine can compute."""
        # All uses are counted before the first array is resolved, or what two of them share would be dropped too soon.
        for array in arrays:
            if array._unresolved is not None:
                self.expect(array._unresolved)
        resolved = [one if one._unresolved is None else self.resolve(one._unresolved) for one in arrays]
        return [self.take(one) if isinstance(one, Array) else one for one in resolved]

    def expect(self, unresolved: Unresolved) -> None:
        """Count how often each array is used for this one."""
        # The inputs of a step count once, however often it is used: it runs only once.
        stack = [] if unresolved in self._uses else [unresolved]
        self._uses[unresolved] += 1
        while stack:
            for one in stack.pop().needs:
                if one not in self._uses:
                    stack.append(one)
                self._uses[one] += 1

    def resolve(self, unresolved: Unresolved) -> Any:
        """Return an unresolved array, or several, with all lengths known."""
        if unresolved not in self._uses:
            self.expect(unresolved)
        steps: dict[Unresolved, Any] = {}
        stack = [unresolved]  # instead of recursion, as an expression may have thousands of steps
        while stack:
            top = stack[-1]
            if top in self._resolved:
                stack.pop()
                continue
            missing = [one for one in top.needs if one not in self._resolved]
            if missing:
                stack += missing
                continue
            # A step may return another unresolved array. It then stays on the stack until that one is resolved,
            # and must not run a second time.
            if top not in steps:
                steps[top] = top.step(self)
            result = steps[top]
            if isinstance(result, Array) and result._unresolved is not None and result._unresolved is not top:
                if result._unresolved not in self._resolved:
                    self.expect(result._unresolved)
                    stack.append(result._unresolved)
                    continue
                result = self._resolved[result._unresolved]
            elif isinstance(result, Array) and self._uses[top] > 1 and result.size <= self._largest:
                result = self.keep_result(self.compute(result), result.chunks)
            self._resolved[top] = result
            for one in top.needs:
                self._forget(one)
        return self._resolved[unresolved]

    def _forget(self, unresolved: Unresolved) -> None:
        self._uses[unresolved] -= 1
        if not self._uses[unresolved]:
            # This was the last use, so a long chain of steps holds only the arrays that are still needed.
            self._memory.pop(id(self._resolved.pop(unresolved)), None)

    def known(self, things: Any) -> Any:
        """Replace the arrays among arguments by arrays whose lengths are known."""
        return map_arrays(self._known, things)

    def _known(self, array: Array) -> Array:
        if array._unresolved is None:
            return array
        resolved = cast("Array", self._resolved[array._unresolved])
        # What was built on a wrong length, such as a division by len(x), would be wrong, too.
        if array.ndim == resolved.ndim and any(
            length != real and not math.isnan(length)
            for length, real in zip(array.shape, resolved.shape, strict=True)
        ):
            raise ValueError(
                f"an array turned out to have the shape {resolved.shape}, not {array.shape}; if it is from bincount(), "
                "minlength= has to be greater than each element, or left out"
            )
        return resolved

    def keep(self, array: Array, elements: np.ndarray[Any, Any]) -> Array:
        """Remember the elements of an array, which need not be computed again."""
        # Arrays cannot be hashed. The entry holds the array, so that no other object gets its id.
        self._memory[id(array)] = array, elements
        self._largest = max(self._largest, elements.size)
        return array

    def keep_result(self, result: Any, chunks: Any = -1) -> Array:
        """Return an array for what NumPy has computed, and remember its elements."""
        elements = np.asarray(result)
        if not isinstance(result, (np.ndarray, np.generic)):  # an element of an array of objects
            elements = np.empty((), object)
            elements[()] = result
        return self.keep(from_numpy(elements, chunks), elements)

    def take(self, array: Array) -> Any:
        """Return the elements of an array, for the caller to keep; if they are not computed yet, the array.

        So it is with a memory limit, too: the engine copies the elements, or refuses to.
        """
        if id(array) not in self._memory or (self.limit < math.inf and not array.dtype.hasobject):
            return array
        elements = self._memory[id(array)][1]
        # The same array may be asked for twice, and two results must not share their memory.
        self.keep(array, elements.copy())
        return elements

    def compute(self, things: Any) -> Any:
        """Compute the arrays among arguments, whose lengths are known."""
        arrays = {id(one): one for one in arrays_in(things)}
        # They are computed together, so that inputs which they share are read once.
        missing = {key: one for key, one in arrays.items() if key not in self._memory}
        computed = dict(zip(missing, self._compute(*missing.values()), strict=True))
        computed |= {key: self._memory[key][1] for key in arrays.keys() - missing.keys()}
        return map_arrays(lambda one: computed[id(one)], things)
