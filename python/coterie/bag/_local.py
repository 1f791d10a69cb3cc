"""Bags on the workers of a pool, or in the calling thread. Tasks run step by step."""

from __future__ import annotations

import functools
import itertools
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from coterie.bag._plans import rounds
from coterie.bag._tasks import (
    REASONS,
    Call,
    Piece,
    Skipped,
    Slot,
    Spill,
    Stored,
    Task,
    alone,
    call,
    exchanged,
    leaves,
    located,
    needs_workers,
    steps,
    store,
    work,
)

if TYPE_CHECKING:
    from coterie._pool.pool import Pool


class Run:
    """One computation: its workers, and the results of the tasks that are done."""

    def __init__(self, pool: Pool | None, budget: int, *, shares_files: bool = True) -> None:
        self._pool, self._budget = pool, budget
        self._file = Spill() if shares_files else None
        self._done: dict[Task, list[Stored]] = {}
        # By the number of a partition's `Skips`, because a partition may be computed several times.
        self._skipped: Skipped = {}
        self._warnings: dict[str, None] = {}

    def results(self, expressions: Sequence[Any], *, one_by_one: bool = False) -> Iterator[Any]:  # noqa: ARG002 - a pool always does
        """Evaluate expressions on the workers, and yield their values in order; `one_by_one` each as soon as it exists."""
        if not any(map(needs_workers, expressions)):
            yield from expressions
            return
        self._finish(expressions)
        yield from self._values(expressions)

    def prepared(self, expressions: Sequence[Any]) -> list[Any]:
        """Run the tasks that expressions need, and return expressions that have their results instead."""
        self._finish(expressions)
        return list(map(self._bound, expressions))

    def _values(self, expressions: Iterable[Any]) -> Iterator[Any]:
        shared, expressions = _share([self._bound(each) for each in expressions])
        worker = functools.partial(
            work, shared, None if self._file is None else self._file.path, self._budget
        )
        values = (
            map(worker, expressions)
            if self._pool is None
            else self._pool._imap_on_demand(worker, expressions)
        )
        with located():
            for value, skipped in values:
                self._skipped |= skipped
                yield value

    def stored(self, expressions: Sequence[Any]) -> list[Any]:
        """Evaluate partitions, and store them."""
        results = self.results([call(store, call(alone, expression)) for expression in expressions])
        return [Stored(self._file, extents) for (extents,) in results]

    def failed(self, error: BaseException) -> None:  # noqa: ARG002 - a cluster needs it
        """Free the stored results of the tasks."""
        self._done.clear()

    def warn(self) -> None:
        """Emit the workers' warnings, and report the number of skipped elements, if any."""
        for message in self._warnings:
            warnings.warn(message, stacklevel=4)
        count = sum(skipped for skipped, _ in self._skipped.values())
        if count:
            reasons = [reason for _, some in self._skipped.values() for reason in some]
            what = "1 element was" if count == 1 else f"{count} elements were"
            text = "\n".join([f"{what} skipped:", *reasons[:REASONS], *["…"] * (count > REASONS)])
            warnings.warn(text, stacklevel=4)

    def _finish(self, expressions: Iterable[Any]) -> None:
        """Run the tasks whose results these expressions need, after those that they need themselves."""
        # A task may be on several levels. It runs on the deepest one, before everything that needs it.
        for tasks in reversed(list(steps(expressions, self._done))):
            for task in tasks:
                if task.expression.function is exchanged and task not in self._done:
                    self._done[task] = self._exchanged(task)
            due = [task for task in tasks if task not in self._done]
            results = self._values([call(store, task.expression) for task in due]) if due else ()
            for task, streams in zip(due, results, strict=True):
                self._done[task] = [Stored(self._file, extents) for extents in streams]

    def _exchanged(self, shuffle: Task) -> list[Stored]:
        columns = list(rounds(shuffle))
        self._finish(itertools.chain.from_iterable(columns))
        return [
            Stored(self._file, [extent for piece in pieces for extent in self._bound(piece).extents])
            for pieces in columns
        ]

    def _bound(self, expression: Any) -> Any:
        """Replace the pieces of tasks by their results."""
        if type(expression) is Piece:
            return self._done[expression.task][expression.stream]
        return expression.changed(self._bound) if type(expression) is Call else expression


def _share(expressions: list[Any]) -> tuple[tuple[Any, ...], list[Any]]:
    """Take the arguments that several expressions have out of them: functions, and large objects."""
    objects = {id(leaf): leaf for leaf in leaves(expressions)}
    # An argument counts once for each expression. They go by id, since many cannot be hashed.
    seen = Counter(
        id(leaf) for expression in expressions for leaf in {id(x): x for x in leaves([expression])}.values()
    )
    slots = {address: slot for slot, address in enumerate(each for each in objects if seen[each] > 1)}

    def shared(expression: Any) -> Any:
        if type(expression) is Call:
            return expression.changed(shared)
        slot = slots.get(id(expression))
        return expression if slot is None else Slot(slot)

    return tuple(objects[address] for address in slots), list(map(shared, expressions))
