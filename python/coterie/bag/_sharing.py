"""What several results of a computation need is computed once, and a long chain of functions in several steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from coterie.bag._elements import filtered, flattened, mapped
from coterie.bag._known import Lines
from coterie.bag._tasks import Call, Piece, Task, evaluate, once

# How many functions in a row a worker applies at once. Each takes some of the interpreter's stack.
_DEPTH = 100


def shared(expressions: Iterable[Any]) -> list[Any]:
    """Make tasks of the partitions that come several times in expressions.

    Else their functions would run again for each, and give other elements if they draw random numbers.
    """
    expressions = list(expressions)
    nodes, uses = _ordered(expressions)
    # Calls go by id: they are tuples, whose hash would walk the whole expression and fail at a list or dict.
    # `nodes` keeps them alive, so no id is reused.
    made: dict[int, Any] = {}
    depths: dict[int, int] = {}

    def new(expression: Any) -> Any:
        if type(expression) is Piece:
            return Piece(made[id(expression.task)], expression.stream)
        return made[id(expression)] if type(expression) is Call else expression

    for node in nodes:
        if type(node) is Task:
            made[id(node)] = Task(new(node.expression), node.count)
            continue
        again = node.changed(new)
        depth = 1 + max((depths[id(arg)] for arg in _parts(node) if type(arg) is Call), default=0)
        if node.is_partition and (depth > _DEPTH or (uses[id(node)] > 1 and not _is_known(again))):
            # A stored partition is a leaf, so the chain of calls begins anew.
            again, depth = once(again), 0
        made[id(node)], depths[id(node)] = again, depth
    return list(map(new, expressions))


def _parts(node: Call | Task) -> list[Any]:
    return [node.expression] if isinstance(node, Task) else [*node.args, *node.kwds.values()]


def _ordered(expressions: list[Any]) -> tuple[list[Any], Counter[int]]:
    """Return the calls and tasks in expressions, each behind those that it needs, and how often each is needed."""
    nodes: list[Any] = []
    uses = Counter[int]()
    # A stack replaces recursion, as a chain may be longer than Python's recursion limit. A node is pushed a
    # second time, marked as complete, beneath its inputs.
    waiting = [(expression, False) for expression in expressions]
    while waiting:
        node, is_complete = waiting.pop()
        if is_complete:
            nodes.append(node)
            continue
        node = node.task if type(node) is Piece else node
        if type(node) not in (Call, Task):
            continue
        uses[id(node)] += 1
        if uses[id(node)] == 1:
            waiting.append((node, True))
            waiting += [(part, False) for part in _parts(node)]
    return nodes, uses


def _is_known(expression: Any) -> bool:
    """Return whether compiled code makes these elements of files: that takes less time than to store them."""
    source = expression
    while type(source) is Call and source.function in (mapped, filtered, flattened):
        *others, source = source.args
        if any(type(other) is Call for other in others):
            return False
    # Evaluating reads nothing here: these functions only return lazy iterables.
    return type(source) is Call and source.function is Lines and type(evaluate(expression)) is Lines
