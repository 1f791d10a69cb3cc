"""Computes shared partitions only once, and splits long chains of functions into several steps."""

from __future__ import annotations

import functools
import itertools
import operator
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any

from coterie.bag import _delayed as delayed, _joins as joins
from coterie.bag._elements import filtered, flattened, frame, mapped, only
from coterie.bag._known import Lines
from coterie.bag._pinning import Pins, remote_files
from coterie.bag._tasks import (
    Call,
    Expression,
    Piece,
    Task,
    as_tuple,
    call,
    evaluate,
    once,
    once_for_several,
    pieces,
)

# The maximum depth of nested calls that one task evaluates. Each level uses some of the interpreter's stack.
_DEPTH = 100


class Planner:
    """Rewrites the expressions of one computation, all at once or a few at a time, so that nothing runs twice.

    `measure` runs tasks whose sizes decide the plan of a join. Without it, joins are left unplanned. `share` turns a
    partition that is needed several times into a task.
    """

    def __init__(
        self,
        expressions: Sequence[Expression],
        measure: joins.Measure | None = None,
        share: Callable[[Expression], Piece] = once,
    ) -> None:
        self._share = share
        self._expressions = expressions
        self._measure = measure
        # For each task, the expressions that replace its streams.
        self._streams: dict[Task, Sequence[Expression]] = {}

    def shared(self, expressions: Iterable[Expression]) -> list[Expression]:
        """Turn partitions and items that occur several times in the expressions into tasks.

        Otherwise their functions would run once per occurrence, and could give different elements if they draw random
        numbers.
        """
        expressions = list(expressions)
        nodes, uses = in_order(expressions, self._streams)
        # Key each `Call` by its `id`, because hashing it would walk the whole expression and fail at a list or
        # dict. `nodes` keeps every `Call` alive, so no id is reused.
        made: dict[int, Any] = {}
        depths: dict[int, int] = {}
        depth = 0  # of the deepest argument that `new` has seen

        def new(expression: Expression) -> Expression:
            nonlocal depth
            if type(expression) is Call:
                depth = max(depth, depths[id(expression)])
                return made[id(expression)]
            if type(expression) is Piece:
                depth = max(depth, depths.get(id(expression.task), 0))
                return self._streams[expression.task][expression.stream]
            return expression

        for node in nodes:
            depth = 0
            if isinstance(node, Task):
                expression = made[id(node.expression)]
                if expression.function is joins.joined_by_size and self._measure is not None:
                    self._streams[node] = joins.plan(expression, self._measure)
                    depths[id(node)] = (
                        depths[id(node.expression)] + 1
                    )  # the plan contains the calls of the sides
                else:
                    self._streams[node] = pieces(expression, node.count)
                continue
            is_lazy = node.function is delayed.computed
            rebuilt = self.shared([self._delayed[id(node.args[0])]])[0] if is_lazy else node.changed(new)
            if remote_files(node):
                rebuilt = self._pins.pin(node)
            depth += 1
            if node.is_partition and (depth > _DEPTH or (uses[id(node)] > 1 and not _is_known(rebuilt))):
                # A stored partition is a leaf, so the depth of the call chain resets to 0.
                rebuilt = self._share(rebuilt)
                depth = 0
            elif uses[id(node)] > 1 and _is_item(node):
                rebuilt = call(only, once_for_several(call(as_tuple, rebuilt)))
                depth = 1
            made[id(node)] = rebuilt
            depths[id(node)] = depth
        return list(map(new, expressions))

    @functools.cached_property
    def _pins(self) -> Pins:
        nodes, uses = in_order(self._expressions)
        # These partitions are not stored, so each use reads their files.
        read_again = [node for node in nodes if uses[id(node)] > 1 and _is_known(node)]
        return Pins([*nodes, *in_order(read_again)[0]])

    @functools.cached_property
    def _delayed(self) -> dict[int, Expression]:
        """The expression for each of Dask's objects in the whole computation, by its `id`."""
        nodes, _ = in_order(self._expressions)
        evaluations = Counter(map(id, self._expressions))
        for node in reversed(nodes):
            # A partition or a task is evaluated once. Any other call is evaluated for each of its uses.
            count = 1 if isinstance(node, Task) or node.is_partition else evaluations[id(node)]
            for one in inputs(node):
                evaluations[id(one)] += count
        calls = [node for node in nodes if type(node) is Call and node.function is delayed.computed]
        return delayed.expressions([(node, evaluations[id(node)]) for node in calls])


def plan_without_running(expressions: Sequence[Expression]) -> list[Expression]:
    """Return what `Planner.shared` gives for expressions that are not going to be computed here."""
    return Planner(expressions).shared(expressions)


def connected(groups: Sequence[Sequence[Expression]]) -> list[list[int]]:
    """Divide the indices of groups of expressions into sets, so that groups that share a step are in the same set."""
    # A union-find structure over the ids of steps.
    parents: dict[int, int] = {}
    # For the id of each node, one of the steps in it, if it has any.
    steps: dict[int, list[int]] = {}

    def root(step: int) -> int:
        while (parent := parents.get(step, step)) != step:
            parents[step] = parents.get(parent, parent)
            step = parent
        return step

    def unite(expressions: Iterable[Expression], *own: int) -> list[int]:
        nodes = (one.task if type(one) is Piece else one for one in expressions)
        roots = [root(step) for step in itertools.chain(*(steps.get(id(node), ()) for node in nodes), own)]
        parents.update((other, roots[0]) for other in roots)
        return roots[:1]

    for node in in_order(itertools.chain.from_iterable(groups))[0]:
        if isinstance(node, Task) or node.is_partition or _is_item(node):
            steps[id(node)] = unite(inputs(node), id(node))
        elif node.function is delayed.computed:
            # Any two of Dask's objects may share a task.
            steps[id(node)] = unite(inputs(node), id(delayed.computed))
        else:
            steps[id(node)] = unite(inputs(node))
    united = [unite(group) for group in groups]
    sets = defaultdict[object, list[int]](list)
    for index, own in enumerate(united):
        sets[root(own[0]) if own else ("alone", index)].append(index)
    return list(sets.values())


def inputs(node: Call | Task) -> list[Expression]:
    """Return the arguments of a call, or the expression of a task."""
    return [node.expression] if isinstance(node, Task) else [*node.args, *node.kwds.values()]


def in_order(
    expressions: Iterable[Expression], known: Container[Task] = ()
) -> tuple[list[Call | Task], Counter[int]]:
    """Return the calls and tasks of expressions in dependency order, and how often each is needed."""
    nodes: list[Call | Task] = []
    uses = Counter[int]()
    # Use an explicit stack, because a chain of calls may exceed Python's recursion limit. Below its inputs, each node
    # leaves a None, which completes the last node of `begun`.
    waiting: list[Any] = [one for one in expressions if type(one) in (Call, Piece)]
    begun: list[Call | Task] = []
    while waiting:
        node = waiting.pop()
        if node is None:
            nodes.append(begun.pop())
            continue
        node = node.task if type(node) is Piece else node
        if type(node) is Task and node in known:
            continue
        uses[id(node)] = count = uses.get(id(node), 0) + 1
        if count == 1:
            begun.append(node)
            waiting.append(None)
            waiting += [one for one in inputs(node) if type(one) in (Call, Piece)]
    return nodes, uses


def _is_item(node: Call) -> bool:
    """Return whether a call computes an item: by `Item.apply`, as a data frame, or as the last step of a reduction."""
    if node.function is only:
        return type(node.args[0]) is Call
    return node.function is operator.call or node.function is frame


def _is_known(expression: Expression) -> bool:
    """Return whether compiled code reads these elements from files, which is faster than storing them."""
    source = expression
    while type(source) is Call and source.function in (mapped, filtered, flattened):
        *others, source = source.args
        if any(type(other) is Call for other in others):
            return False
    # This `evaluate` call reads no file, because `mapped`, `filtered` and `flattened` only return lazy iterables.
    return type(source) is Call and source.function is Lines and type(evaluate(expression)) is Lines
