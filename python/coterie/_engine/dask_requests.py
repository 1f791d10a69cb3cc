"""One call of `dask.compute`, `dask.persist` or a client's method is one request for the arrays and bags in its graph.

Dask asks each collection for its graph separately, and has no hook that sees them all. So the function that gathers the
graphs is wrapped. It lets each class of layer join those of its instances that share work.
"""

from __future__ import annotations

import collections
import functools
import uuid
from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

from coterie._base.borrowed import dask as borrowed_dask
from coterie._engine.layers import Layer

#: Takes the layers of a request by name. Yields the names of each group, and the layer that takes over their keys.
Join = Callable[[Mapping[str, Any], "Needs"], Iterable[tuple[list[str], Layer]]]


class JoinableLayer(Layer):
    """A layer that may share work with others in the same request."""

    @abstractmethod
    def joiner(self) -> Join:
        """Return the function that joins this layer with the others that have the same one."""

    def graph(self, name: str) -> Any:
        borrowed_dask.wrap_gathering(_gather)
        return super().graph(name)


class Needs:
    """Tells which keys a request needs."""

    def __init__(self, graphs: Sequence[tuple[Any, list[Hashable]]]) -> None:
        self._graphs = graphs
        self._results = {key for _, keys in graphs for key in keys}

    def are_results(self, keys: Iterable[Hashable]) -> bool:
        """Whether the request returns the values of all these keys."""
        return self._results.issuperset(keys)

    def are_needed(self, keys: Sequence[Hashable]) -> bool:
        """Whether the request returns or uses the values of all these keys."""
        return self.are_results(keys) or self._needed.issuperset(keys)

    @functools.cached_property
    def _needed(self) -> set[Hashable]:
        return {key for graph, keys in self._graphs for key in graph.cull(set(keys))}


def _gather(original: Callable[..., object], *args: object, **settings: object) -> object:
    """Gather the graphs of a request, and join the layers that share work."""
    expression = original(*args, **settings)
    graphs = borrowed_dask.graphs_in(expression)
    kinds: dict[Join, dict[str, JoinableLayer]] = collections.defaultdict(dict)
    for graph, _ in graphs:
        for name, layer in graph.layers.items():
            if isinstance(mapping := borrowed_dask.mapping_of(layer), JoinableLayer):
                kinds[mapping.joiner()][name] = mapping
    if not kinds:
        return expression
    needs = Needs(graphs)
    joints: dict[str, tuple[str, Layer]] = {}
    for join, members in kinds.items():
        for names, joint in join(members, needs):
            joints |= dict.fromkeys(names, (f"coterie-request-{uuid.uuid4()}", joint))
    return borrowed_dask.with_layers_joined(expression, joints) if joints else expression
