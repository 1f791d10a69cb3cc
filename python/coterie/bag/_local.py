"""Bags on the workers of a pool, or in the calling thread. Tasks run step by step."""

from __future__ import annotations

import functools
import itertools
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, ClassVar, cast

from coterie._base.warning import warn_caller
from coterie.bag import _tasks as tasks
from coterie.bag._plans import rounds
from coterie.bag._tasks import Expression, Held, Piece, Slot, Spill, Stored, Task, call, map_leaves

#: A lazy `map` that runs `tasks.work` on workers.
Map = Callable[[Callable[[Expression], object], list[Expression]], Iterator[Any]]


class _Shared(tuple[object, ...]):  # noqa: SLOT001 - a tuple cannot have a slot for `_name`
    """The arguments that the tasks of one step share.

    A pool gives each task its own copy of them. The copies of a stream in one process still share their `cache`.
    """

    # The caches of the last step that this process has loaded, by the step's name and the stream's position.
    _caches: ClassVar[dict[bytes, dict[int, dict[str, Any]]]] = {}

    @functools.cached_property
    def _name(self) -> bytes:
        return os.urandom(16)

    def __reduce__(self) -> tuple[object, ...]:
        return _Shared._loaded, (self._name, tuple(self))

    @staticmethod
    def _loaded(name: bytes, leaves: tuple[object, ...]) -> tuple[object, ...]:
        caches = _Shared._caches.get(name, {})
        _Shared._caches = {name: caches}
        for position, leaf in enumerate(leaves):
            if type(leaf) is Stored:
                leaf.cache = caches.setdefault(position, leaf.cache)
        return leaves


class Run:
    """One computation: its workers, and the results of the tasks that are done."""

    def __init__(
        self, budget: int, map: Map = map, *, shares_files: bool = True, is_one_process: bool = False
    ) -> None:
        self.is_one_process = is_one_process
        self._map = map
        self._budget = budget
        self._file = Spill() if shares_files else None
        # Maps each finished task to its outputs: one expression for each output stream.
        self._done: dict[Task, list[Expression]] = {}
        # The skipped elements, keyed by `Skips.number`, so that a partition that is computed twice is counted once.
        self._skipped: tasks.Skipped = {}
        self._key_forms: set[object] = set()

    def results(self, expressions: Sequence[Expression], *, one_by_one: bool = False) -> Iterator[Any]:  # noqa: ARG002 - a pool always yields results one by one
        """Evaluate expressions on the workers, and yield their values in order.

        With `one_by_one`, each value is yielded as soon as it exists.
        """
        if not any(map(tasks.needs_workers, expressions)):
            yield from expressions
            return
        self._finish(expressions)
        yield from self._values(expressions)

    def sizes(self, pieces: Sequence[Piece]) -> list[int]:
        """Compute pieces, keep them for the rest of the computation, and return their pickled sizes."""
        return [cast("Stored", stream).size for stream in self.prepared(pieces)]

    def prepared(self, expressions: Sequence[Expression]) -> list[Expression]:
        """Run the tasks that expressions need, and return the expressions with those tasks replaced by results."""
        self._finish(expressions)
        return list(map(self._bound, expressions))

    def _values(self, expressions: Iterable[Expression]) -> Iterator[Any]:
        bound = list(map(self._bound, expressions))
        # If several expressions share an argument, replace it with a `Slot` placeholder, so it is pickled only once.
        shared = _Shared(leaf for leaf, _ in tasks.common_leaves(bound))
        bound = tasks.replaced(bound, {id(leaf): Slot(index) for index, leaf in enumerate(shared)})
        path = None if self._file is None else self._file.path
        values = self._map(functools.partial(tasks.work, shared, path, self._budget), bound)
        for value, report in values:
            self._skipped |= report.skipped
            self._key_forms |= report.key_forms
            yield value

    def stored(self, expressions: Sequence[Expression]) -> Sequence[Stored | Held]:
        """Evaluate partitions, and store them."""
        results = self.results([call(tasks.store, call(tasks.alone, part)) for part in expressions])
        return [Stored(self._file, extents) for (extents,) in results]

    def failed(self, error: BaseException) -> None:  # noqa: ARG002 - only the cluster's version uses `error`
        """Free the stored results of the tasks."""
        self._done.clear()

    def warn(self) -> None:
        """Report the number of skipped elements, if any."""
        if self._skipped:
            warn_caller(tasks.summary(self._skipped), UserWarning)

    def _finish(self, expressions: Sequence[Expression]) -> None:
        """Run the tasks whose results these expressions need, each after its own dependencies."""
        # A task may appear on several dependency levels. It runs on the deepest level, before everything that needs it.
        for step in reversed(list(tasks.steps(expressions, self._done))):
            for task in step:
                if task.expression.function is tasks.exchanged and task not in self._done:
                    self._done[task] = self._exchanged(task)
            due = [task for task in step if task not in self._done]
            store = tasks.store if self.is_one_process else tasks.store_to_send
            results = self._values([call(store, task.expression) for task in due]) if due else ()
            for task, streams in zip(due, results, strict=True):
                self._done[task] = [Stored(self._file, extents) for extents in streams]

    def _exchanged(self, shuffle: Task) -> list[Expression]:
        """Run a shuffle, and return its streams."""
        columns = list(rounds(shuffle, self._has_sent_mixed_keys))
        self._finish(list(itertools.chain.from_iterable(columns)))
        streams = (cast("Iterator[Stored]", map(self._result_of, column)) for column in columns)
        return [Stored(self._file, [each for part in parts for each in part.extents]) for parts in streams]

    def _has_sent_mixed_keys(self, senders: Sequence[Piece]) -> bool:
        """Run the senders of a shuffle, and return whether their keys have several forms."""
        self._key_forms.clear()
        self._finish(senders)
        return len(self._key_forms) > 1

    def _bound(self, expression: Expression) -> Expression:
        """Replace each `Piece` in an expression by the stream that its task has produced."""
        return map_leaves(self._result_of, expression)

    def _result_of(self, leaf: Expression) -> Expression:
        return self._done[leaf.task][leaf.stream] if type(leaf) is Piece else leaf
