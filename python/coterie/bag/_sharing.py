"""Computes shared partitions only once, and splits long chains of functions into several steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from typing import Any

from coterie.bag._elements import filtered, flattened, mapped
from coterie.bag._known import Lines
from coterie.bag._tasks import Call, Expression, Piece, Task, evaluate, once

# The maximum depth of nested calls that one task evaluates. Each level uses some of the interpreter's stack.
_DEPTH = 100


def shared(expressions: Iterable[Expression], tasks: dict[Task, Task] | None = None) -> list[Expression]:
    """Turn partitions that occur several times in the expressions into tasks.

    Otherwise their functions would run once per occurrence, and could give different elements if they draw random
    numbers. `tasks` maps each task to its replacement. Pass the same mapping to all calls in one computation, so that
    no task runs twice.
    """
    expressions = list(expressions)
    tasks = {} if tasks is None else tasks
    nodes, uses = in_order(expressions, tasks)
    # Key each `Call` by its `id`, because hashing it would walk the whole expression and fail at a list or
    # dict. `nodes` keeps every `Call` alive, so no id is reused.
    made: dict[int, Any] = {}
    depths: dict[int, int] = {}

    def new(expression: Expression) -> Expression:
        if type(expression) is Piece:
            return Piece(tasks[expression.task], expression.stream)
        return made[id(expression)] if type(expression) is Call else expression

    for node in nodes:
        if isinstance(node, Task):
            tasks[node] = Task(made[id(node.expression)], node.count)
            continue
        rebuilt: Call | Piece = node.changed(new)
        depth = 1 + max((depths[id(arg)] for arg in inputs(node) if type(arg) is Call), default=0)
        if node.is_partition and (depth > _DEPTH or (uses[id(node)] > 1 and not _is_known(rebuilt))):
            # A stored partition is a leaf, so the depth of the call chain resets to 0.
            rebuilt, depth = once(rebuilt), 0
        made[id(node)], depths[id(node)] = rebuilt, depth
    return list(map(new, expressions))


def inputs(node: Call | Task) -> list[Expression]:
    """Return the arguments of a call, or the expression of a task."""
    return [node.expression] if isinstance(node, Task) else [*node.args, *node.kwds.values()]


def in_order(
    expressions: Iterable[Expression], known: Container[Task] = ()
) -> tuple[list[Call | Task], Counter[int]]:
    """Return the calls and tasks of expressions in dependency order, and how often each is needed."""
    nodes: list[Call | Task] = []
    uses = Counter[int]()
    # Use an explicit stack, because a chain of calls may exceed Python's recursion limit. Each node is pushed
    # again with `is_complete` set, below its inputs, so that it is popped after them.
    waiting = [(expression, False) for expression in expressions]
    while waiting:
        node, is_complete = waiting.pop()
        node = node.task if type(node) is Piece else node
        if not isinstance(node, (Call, Task)) or (type(node) is Task and node in known):
            continue
        if is_complete:
            nodes.append(node)
            continue
        uses[id(node)] += 1
        if uses[id(node)] == 1:
            waiting.append((node, True))
            waiting += [(part, False) for part in inputs(node)]
    return nodes, uses


def _is_known(expression: Expression) -> bool:
    """Return whether compiled code reads these elements from files, which is faster than storing them."""
    source = expression
    while type(source) is Call and source.function in (mapped, filtered, flattened):
        *others, source = source.args
        if any(type(other) is Call for other in others):
            return False
    # This `evaluate` call reads no file, because `mapped`, `filtered` and `flattened` only return lazy iterables.
    return type(source) is Call and source.function is Lines and type(evaluate(expression)) is Lines
