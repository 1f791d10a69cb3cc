"""Delayed objects of Dask as sources: a task that several of them need runs once in each computation."""

from __future__ import annotations

import contextlib
import functools
import secrets
import threading
import weakref
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Sequence
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core.base import Array, from_node
from coterie.array._core.expressions import BlockFunction
from coterie.array._core.types import NDArray

# The Dask scheduler to use within one of our blocks. It starts no threads, because the other CPUs are busy
# with other blocks.
ALONE = "synchronous"

# Dask's tasks by their keys.
_Graph = dict[Hashable, object]
# For the key of each task, the keys of its inputs.
_Inputs = dict[Hashable, Collection[Hashable]]


class _Needs:
    """Counts how many `Source` objects need each Dask task. Their graphs are read only when one is computed."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.new: weakref.WeakSet[Source] = weakref.WeakSet()
        self.gone: list[_Inputs] = []  # the tasks of sources that no longer exist
        self.counts: Counter[Hashable] = Counter()  # how many sources need each task
        # Maps each task to the tasks that use its result. A dependent of None stands for a `Source` itself.
        self.dependents: dict[Hashable, Counter[Hashable]] = defaultdict(Counter)

    def shared(self, source: Source) -> dict[Hashable, int]:
        """Return the tasks whose results a source has to share with other sources, and how many sources need each."""
        with self.lock:
            for one in list(self.new):
                self.new.discard(one)
                self._count(one.inputs, 1)
                # A finalizer may run at any moment, even while this thread holds the lock. So the finalizer
                # only adds the tasks to `gone`, and the loop below updates the counts.
                weakref.finalize(one, self.gone.append, one.inputs)
            while self.gone:
                self._count(self.gone.pop(), -1)
            return {
                key: count
                for key in source.inputs
                # If each source that needs a task also needs all of its dependents, share those and skip the task.
                if (count := self.counts[key]) > 1
                and any(self.counts[dependent] < count for dependent in self.dependents.get(key, ()))
            }

    def _count(self, inputs: _Inputs, change: int) -> None:
        for dependent, keys in inputs.items():
            if dependent is not None:
                _add(self.counts, dependent, change)
            for key in keys:
                _add(self.dependents[key], dependent, change)
                if not self.dependents[key]:
                    del self.dependents[key]


def _add(counts: Counter[Hashable], key: Hashable, change: int) -> None:
    counts[key] += change
    if not counts[key]:
        del counts[key]


class _Result:
    """The result of a shared task, until the last source has used it."""

    def __init__(self, users: int) -> None:
        self.lock, self.users = threading.Lock(), users
        self.held: list[object] = []


_needs = _Needs()
_computations: dict[int, dict[Hashable, _Result]] = {}


def _begin(*_: object) -> NDArray:
    # The ID may be sent to a worker in another process. It is random, so it matches no computation there.
    number = np.array(secrets.randbits(63), np.int64)
    _computations[int(number)] = {}
    weakref.finalize(number, _computations.pop, int(number), None)  # runs when the engine drops `number`
    return number


@functools.cache
def computation() -> Array:
    """Return an array of one number that identifies the running computation. All sources have it as their input."""
    node = ArrayNode.call(BlockFunction(_begin), "from_delayed", [], [], np.dtype(np.int64).str, [])
    return from_node(node, (), np.int64)


class Source:
    """A delayed object of Dask that computes the elements of an array."""

    def __init__(self, value: Any) -> None:
        self.value = value
        with _needs.lock:
            _needs.new.add(self)

    @functools.cached_property
    def _culled(self) -> tuple[_Graph, _Inputs]:
        return _cull(dict(self.value.__dask_graph__()), [self.value.key])

    @functools.cached_property
    def inputs(self) -> _Inputs:
        """The inputs of each task; None stands for the source itself."""
        return {**self._culled[1], None: [self.value.key]}

    def compute(self, number: int) -> object:
        """Compute the delayed object as part of the computation whose ID is `number`."""
        results, counts = _computations.get(number), _needs.shared(self)
        if results is None or not counts:
            return self.value.compute(scheduler=ALONE)
        # Sort the keys, so that all sources acquire the locks in the same order and cannot deadlock.
        shared = {key: results.setdefault(key, _Result(counts[key])) for key in sorted(counts, key=repr)}
        with contextlib.ExitStack() as locks:
            for one in shared.values():
                locks.enter_context(one.lock)
            # The first source to get here runs the shared tasks, while the others wait for the locks.
            known = {key: one.held[0] for key, one in shared.items() if one.held}
            missing = [key for key in shared if key not in known]
            known.update(zip(missing, self._run(missing, known), strict=True))
            for key, one in shared.items():
                one.users -= 1
                one.held = [known[key]] if one.users > 0 else []
        # The locks are released by now, so the sources' own tasks run in parallel.
        return self._run([self.value.key], known)[0]

    def _run(self, keys: list[Any], known: _Graph) -> Sequence[object]:
        from dask.local import get_sync  # noqa: PLC0415 - it is loaded already

        # Wrap each known result in a task, because Dask might mistake a plain value for a key or a task.
        given = {key: (functools.partial(known.__getitem__, key),) for key in known}
        return get_sync(_cull(self._culled[0] | given, keys)[0], keys) if keys else ()


def _cull(graph: _Graph, keys: list[Hashable]) -> tuple[_Graph, _Inputs]:
    """Return the tasks that some keys need, and the inputs of each."""
    from dask.optimization import cull  # noqa: PLC0415 - it is loaded already

    return cull(graph, keys)  # type: ignore[no-untyped-call]
