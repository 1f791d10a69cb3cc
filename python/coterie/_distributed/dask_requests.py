"""One call of `dask.compute`, `dask.persist` or a client's method is one request for the arrays and bags in its graph.

Dask asks each collection for its graph separately, and has no hook that sees them all. So the functions that gather the
graphs are wrapped. They let each kind of layer join those of its instances that share work.
"""

from __future__ import annotations

import collections
import functools
import uuid
from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence, Set as AbstractSet
from typing import Any

from coterie._base.borrowed import dask as borrowed_dask
from coterie._distributed.layers import Layer

#: Takes the layers of a request by name. Yields the names of each group, and the layer that takes over their keys.
#: A group may include layers of Dask itself.
Join = Callable[[Mapping[str, Any], "Needs"], Iterable[tuple[list[str], Layer]]]


class JoinableLayer(Layer):
    """A layer that may share work with others in the same request."""

    @abstractmethod
    def joiner(self) -> Join:
        """Return the function that joins this layer with the others that have the same one."""

    def graph(self, name: str) -> Any:
        borrowed_dask.wrap_gathering(_gather_request, _gather_container)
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

    def layers_among(self, names: AbstractSet[str]) -> set[str]:
        """Return those of these layers that the request's graphs have."""
        return {name for graph, _ in self._graphs for name in graph.layers.keys() & names}

    def used_outside(self, names: AbstractSet[str]) -> set[str]:
        """Return those of these layers that the request returns, or that its other layers use."""
        users = (pair for graph, _ in self._graphs for pair in graph.dependents.items())
        return {name for name, own in users if name in names and (not own or own - names)}

    @functools.cached_property
    def _needed(self) -> set[Hashable]:
        return {key for graph, keys in self._graphs for key in graph.cull(set(keys))}


def _gather_request(original: Callable[..., object], /, *args: object, **settings: object) -> object:
    expression = original(*args, **settings)
    _join_all(borrowed_dask.expressions_in(expression))
    return expression


def _gather_container(original: Callable[..., object], task: object, expressions: Sequence[object]) -> object:
    """Join the collections in a list or a dict that becomes a delayed object, as in ``client.compute({...})``."""
    _join_all([one for expression in expressions for one in borrowed_dask.expressions_in(expression)])
    return original(task, expressions)


def _join_all(expressions: Sequence[object]) -> None:
    """Join the layers that share work in the graphs of several collections."""
    mappings = (one for expression in expressions for one in borrowed_dask.mappings_in(expression))
    if not any(isinstance(mapping, Layer) for mapping in mappings):
        return
    graphs = list(map(borrowed_dask.graph_in, expressions))
    kinds: dict[Join, dict[str, JoinableLayer]] = collections.defaultdict(dict)
    # For each layer that an earlier call has replaced, the name of its successor. A container joins such layers again.
    successors: dict[str, str] = {}
    for graph, _ in graphs:
        for name, layer in graph.layers.items():
            if isinstance(mapping := borrowed_dask.mapping_of(layer), Layer):
                successors |= dict.fromkeys(mapping.replaces, name)
                for own, member in (mapping.replaces or {name: mapping}).items():
                    kinds[member.joiner()][own] = member
    needs = Needs(graphs)
    joints: dict[str, tuple[str, object]] = {}
    for join, members in kinds.items():
        for names, joint in join(members, needs):
            joint.replaces = {name: members[name] for name in names if name in members}
            old = [successors.get(name, name) for name in names]
            joints |= dict.fromkeys(old, (f"coterie-request-{uuid.uuid4()}", borrowed_dask.layer_of(joint)))
    for expression in expressions if joints else ():
        borrowed_dask.join_layers(expression, joints)
