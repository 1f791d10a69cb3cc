"""Bags on a cluster. Their tasks become a graph, and the stored results stay on the workers as pickles.

A shuffle interrupts the graph. Its senders (the tasks that divide the input partitions) run first, because the sizes of
their bundles decide how to regroup them. Checksums reveal a sender that gives other elements when it is recomputed.
"""

from __future__ import annotations

import itertools
import math
import operator
import pickle
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar, cast

from coterie._distributed import graph
from coterie._pool.progress import Watcher
from coterie.bag import _bundles as bundles, _elements as each, _tasks as tasks
from coterie.bag._explained import operation
from coterie.bag._local import Run
from coterie.bag._plans import even_cuts
from coterie.bag._tasks import (
    Call,
    Expression,
    Held,
    Part,
    Piece,
    Report,
    Stored,
    Task,
    call,
    leaves,
    map_leaves,
)

T = TypeVar("T")

# Two limits on the data that one task regroups: a size in bytes, and a fraction of the task's memory. The
# smaller one applies.
_BUNDLED = 1 << 25
_BUNDLED_SHARE = 1 / 32
# The maximum number of times that a computation restarts because the input of a shuffle has changed.
_RESTARTS = 2
#: By default, each task gets at least this much memory, if its worker has room. With many workers, an equal
#: share of the total budget would be too small.
TASK_MEMORY = 1 << 28
# A task with one of these functions needs no shuffle. All other tasks do.
_UNSHUFFLED = tasks.alone, tasks.for_several, each.accumulated

# A function that runs on a worker. It takes an expression, a memory budget, and the values for its `Slot` arguments.
_Worker = Callable[[Expression, int, list[object]], object]


class _Column(NamedTuple):
    """The bundles that hold one range of streams, in the order of their senders."""

    shuffle: Task
    start: int
    end: int
    sources: Sequence[graph.Source]
    sizes: Sequence[int] = ()
    #: Set only for bundles that come directly from a shuffle's sending tasks. Regrouped bundles need no
    #: checksums, because regrouping is deterministic.
    checksums: Sequence[int] = ()


class ClusterRun(Run):
    """One computation on a cluster."""

    def __init__(self, engine: graph.Engine, budget: int, progress: bool | Watcher) -> None:
        super().__init__(budget, shares_files=False)
        self._engine = engine
        self._progress = progress
        self._names: dict[Task, str] = {}
        self._reports: list[graph.Output] = []
        # Shared arguments, keyed by their ids. Each entry keeps its arguments alive, so that no id is reused.
        self._arguments: dict[tuple[int, ...], tuple[list[object], graph.Shared]] = {}
        self._keeps_all = False
        self._has_results = False

    def results(self, expressions: Sequence[Expression], *, one_by_one: bool = False) -> Iterator[Any]:
        remote = list(filter(tasks.needs_workers, expressions))

        def begin() -> Iterator[object]:
            handles = self._run(self._tasks(remote, _result), waits=not one_by_one)
            if one_by_one:
                return self._fetched(handles, 1)
            return iter(list(self._fetched(handles, 16 * self._engine.size)))

        values = self._attempted(remote, begin)
        for expression in expressions:
            yield next(values) if tasks.needs_workers(expression) else expression

    def _fetched(self, handles: list[graph.Handle], count: int) -> Iterator[object]:
        """Yield results, fetching `count` at a time and then freeing them on the workers."""
        while handles:
            self._engine.wait(handles[:count])
            for pickled, report in self._engine.fetch(handles[:count]):
                self._note(report)
                yield pickle.loads(pickled)
            del handles[:count]

    def sizes(self, pieces: Sequence[Piece]) -> list[int]:
        def measure() -> list[int]:
            handles = self._run(self._tasks([call(getattr, piece, "size") for piece in pieces], _elements))
            return self._engine.fetch(handles)

        before = self._keeps_all, self._has_results
        self._keeps_all = True  # the rest of the plan is not known yet
        sizes = self._attempted(pieces, measure) if pieces else []
        self._keeps_all, self._has_results = before
        return sizes

    def prepared(self, expressions: Sequence[Expression]) -> list[Expression]:
        self._keeps_all = True
        self._attempted(expressions, lambda: self._run([]))
        return list(map(self._bound, expressions))

    def stored(self, expressions: Sequence[Expression]) -> Sequence[Stored | Held]:
        def store() -> list[graph.Handle]:
            named = self._named([call(tasks.alone, part) for part in expressions])
            return self._run([self._outputs(name, part, 1)[0] for name, part in named])

        return list(map(Held, self._attempted(expressions, store)))

    @classmethod
    def fixed_graph(cls, parts: Sequence[Expression]) -> list[graph.Task] | None:
        """Return one task per partition that lists its elements, or None if a shuffle would interrupt the graph."""
        if any(task.expression.function not in _UNSHUFFLED for step in tasks.steps(parts) for task in step):
            return None
        run = cls(cast("graph.Engine", None), TASK_MEMORY, progress=False)  # only shuffles use the engine
        run._finish(parts)
        return run._tasks([call(tasks.concrete, part) for part in parts], _elements)

    def failed(self, error: BaseException) -> None:
        # Drop references to values on the workers. A notebook keeps the last traceback, which would pin them.
        self._done.clear()
        self._reports.clear()
        for raised in (error, error.__context__ or error):  # the context is the cluster's own error
            traceback.clear_frames(raised.__traceback__)

    def _attempted(self, expressions: Sequence[Expression], last_step: Callable[[], T]) -> T:
        """Run the tasks that expressions need, and then a last step. Start over if the input of a shuffle changes."""
        # Allow no restart once the caller may hold elements from the old shuffle.
        restarts = 0 if self._has_results else _RESTARTS
        self._has_results = True
        for _ in range(restarts):
            try:
                self._finish(expressions)
                return last_step()
            except bundles.ChangedError as error:
                self.failed(error)
                self._names.clear()
        self._finish(expressions)
        return last_step()

    def _run(
        self, sources: Sequence[graph.Source], later: Iterable[Expression] = (), *, waits: bool = True
    ) -> list[graph.Handle]:
        """Compute `sources`, and return their handles. Also compute and keep the streams that `later` will read."""
        if not self._keeps_all:
            needed = tasks.dependencies(later)
            self._done = {task: streams for task, streams in self._done.items() if task in needed}
        reports = self._reports
        self._reports = []
        # Get a handle for each stream that is still needed. Otherwise a later graph would recompute the
        # stream, and get different elements if the user's functions draw random numbers.
        kept = {leaf: None for leaf in leaves(itertools.chain(*self._done.values())) if type(leaf) is Held}
        handles = self._engine.start([*reports, *(held.source for held in kept), *sources])
        self._engine.wait(handles if waits else handles[: len(reports)], self._progress)
        for held, handle in zip(kept, handles[len(reports) :], strict=False):
            held.source = handle
        for report in self._engine.fetch(handles[: len(reports)]):
            self._note(report)
        return handles[len(reports) + len(kept) :]

    def _note(self, report: Report) -> None:
        self._skipped |= report.skipped

    def _finish(self, expressions: Sequence[Expression]) -> None:
        """Add the tasks that expressions need to the graph, and run it up to the last shuffle."""
        steps = list(tasks.steps(expressions, self._done))
        while steps:
            new = [task for task in steps.pop() if task not in self._names]
            due = [(task, one) for task in new for one in tasks.senders(task)]
            sent = defaultdict[Task, list[graph.Task]](list)
            for (task, _), (name, expression) in zip(due, self._named([one for _, one in due]), strict=True):
                self._names[task] = name
                if task.expression.function in _UNSHUFFLED:
                    self._done[task] = list(map(Held, self._outputs(name, expression, task.count)))
                else:
                    sent[task].append(self._task(name, expression, _sent, outputs=2))
            if sent:
                later = [task.expression for step in steps for task in step if task not in self._names]
                self._shuffle(self._send(sent, [*expressions, *later]), [*expressions, *later])

    def _send(self, sent: dict[Task, list[graph.Task]], later: list[Expression]) -> list[_Column]:
        """Run the senders of shuffles, and return their bundles."""
        senders = list(itertools.chain(*sent.values()))
        handles = self._run([sender[output] for output in (0, 1) for sender in senders], later)
        outcomes = zip(handles, self._engine.fetch(handles[len(senders) :]), strict=False)
        columns = []
        versions = dict[object, int]()
        for task, own in sent.items():
            rows = []
            key_forms = set[object]()
            for sender, (handle, (size, checksum, inputs, report)) in zip(own, outcomes, strict=False):
                # All sending tasks must have seen the same shared inputs, such as the bounds of a sort.
                *_, dependencies = sender.args
                if list(map(versions.setdefault, dependencies, inputs)) != inputs:
                    raise bundles.ChangedError
                self._note(report)
                key_forms |= report.key_forms
                rows.append((handle, size, checksum))
            if len(key_forms) > 1:
                everything = call(bundles.all_streams, task.count, *(Held(handle) for handle, *_ in rows))
                self._done[task] = [everything, *[call(bundles.all_streams, 0)] * (task.count - 1)]
            else:
                self._done[task] = [None] * task.count
                columns.append(_Column(task, 0, task.count, *zip(*rows, strict=True)))
        return columns

    def _shuffle(self, columns: list[_Column], later: list[Expression]) -> None:
        """Regroup bundles in rounds, until each column is a single stream or is small enough for one task.

        Each round but the last runs immediately, and the sizes of its bundles are used to plan the next round. The
        sizes may be very uneven: with sorted input, each sender has elements for only one stream.
        """
        limit = min(_BUNDLED, self._engine.memory * _BUNDLED_SHARE)
        spread = self._engine.size
        while columns:
            unfinished = []
            size_lists = []
            for task, start, end, sources, sizes, checksums in columns:
                name = f"{self._names[task]}-shuffle"
                ranges = min(math.ceil(sum(sizes) / limit), end - start)
                width = min(max(bundles.fan_out(ranges), spread), end - start, bundles.FAN_OUT)
                cuts = [start + cut for cut in even_cuts(end - start, width)]
                batches = bundles.batched(sizes, min(limit, sum(sizes) / spread * 1.25))
                inputs = [(cuts, list(sources[batch]), checksums[batch]) for batch in batches]
                parts = [graph.Task(name, bundles.regrouped, *args, outputs=width + 1) for args in inputs]
                if width < ranges:
                    size_lists += [part[width] for part in parts]
                for index, (first, last) in enumerate(itertools.pairwise(cuts)):
                    column = _Column(task, first, last, [part[index] for part in parts])
                    if width < ranges:
                        unfinished.append(column)
                    else:
                        self._done[task][first:last] = _streams_of(name, column)
            columns = self._measured(unfinished, size_lists, later) if unfinished else []
            spread = 1

    def _measured(
        self, columns: list[_Column], size_lists: list[graph.Output], later: list[Expression]
    ) -> list[_Column]:
        """Run a round of a shuffle, and return its columns with their sizes and without their empty bundles."""
        outputs = [source for column in columns for source in column.sources]
        handles = self._run([*size_lists, *outputs], later)
        handle_of = dict(zip(outputs, handles[len(size_lists) :], strict=True))
        size_of: dict[graph.Source, int] = {}
        for output, sizes in zip(size_lists, self._engine.fetch(handles[: len(size_lists)]), strict=True):
            size_of |= {output.task[index]: size for index, size in enumerate(sizes)}
        measured = []
        for column in columns:
            kept = list(filter(size_of.get, column.sources)) or column.sources[:1]
            sources = [handle_of[one] for one in kept]
            sizes = [size_of[one] for one in kept]
            measured.append(column._replace(sources=sources, sizes=sizes))
        return measured

    def _outputs(self, name: str, expression: Call, count: int) -> list[graph.Source]:
        """Add a task to the graph, and return its streams."""
        if expression.function is each.accumulated:
            # Use a chain of tasks, because a single task would need all partitions at once.
            function, carry, *parts = expression.args
            totals: list[graph.Source] = []
            for part in parts:
                own, last = self._outputs(name, call(_continued, function, carry, part, bool(totals)), 2)
                totals.append(own)
                carry = Held(last)
            return totals
        may_report = _may_report(expression)
        if count == 1 and not may_report:
            return [self._task(name, expression, _single_for_client if self._engine is None else _single)]
        task = self._task(
            name, expression, _announced if self._engine is None else _reported, outputs=count + 1
        )
        if may_report:
            self._reports.append(task[count])
        return [task[index] for index in range(count)]

    def _named(self, expressions: Sequence[Expression]) -> list[tuple[str, Any]]:
        """Return the name and the expression for each task of a step."""
        names = [operation(expression, self._names) for expression in expressions]
        return list(zip(names, self._sharing(expressions), strict=True))

    def _tasks(self, expressions: Sequence[Expression], function: _Worker) -> list[graph.Task]:
        return [self._task(name, expression, function) for name, expression in self._named(expressions)]

    def _task(self, name: str, part: Expression, function: _Worker, outputs: int | None = None) -> graph.Task:
        """Return a graph task that evaluates an expression with `function`, such as `_result` or `_reported`."""
        slots: dict[object, int] = {}

        def slotted(leaf: Expression) -> Expression:
            if type(leaf) is Stored:  # persisted on this machine, in a file that the workers cannot open
                return tasks.inlined(leaf)
            source = leaf.source if type(leaf) is Held else leaf
            is_input = isinstance(source, (graph.Source, graph.Shared))
            return tasks.Slot(slots.setdefault(source, len(slots))) if is_input else leaf

        expression = map_leaves(slotted, self._bound(part))
        return graph.Task(name, function, expression, self._budget, list(slots), outputs=outputs)

    def _sharing(self, expressions: Sequence[Expression]) -> Sequence[Expression]:
        """Extract the arguments that several expressions share, so that they are pickled only once."""
        # Pickle arguments together if the same expressions use them, so that objects inside them are not duplicated.
        groups = defaultdict[frozenset[int], list[object]](list)
        for leaf, users in tasks.common_leaves(expressions):
            if type(leaf) not in (Piece, Held, Stored, int, bool, type(None)):
                groups[users].append(leaf)
        calls: dict[int, Call] = {}
        for values in groups.values():
            addresses = tuple(map(id, values))
            if addresses not in self._arguments:
                self._arguments[addresses] = values, graph.Shared(values)
            _, shared = self._arguments[addresses]
            calls |= {address: call(operator.getitem, shared, at) for at, address in enumerate(addresses)}
        return tasks.replaced(expressions, calls) if calls else expressions


def _streams_of(name: str, column: _Column) -> list[Call]:
    """Return an expression for each stream of a column.

    If the column has several streams, they are collected first, so that they are transferred only once.
    """
    start = column.start
    end = column.end
    sources = column.sources
    if end - start > 1 and len(sources) > 1:
        sources = [graph.Task(name, bundles.collected, list(sources), start, end)]
    held = list(map(Held, sources))
    return [call(bundles.stream, index, *held) for index in range(start, end)]


def _may_report(expression: Expression) -> bool:
    """Return whether an expression may skip elements."""
    return type(expression) is Call and (
        "skips" in expression.kwds or any(map(_may_report, (*expression.args, *expression.kwds.values())))
    )


# Functions that run on the workers


def _reported(
    expression: Expression, budget: int, inputs: list[object], store: each.Function = tasks.store_to_send
) -> list[Any]:
    """Evaluate an expression. Return its stored streams, followed by a `Report`."""
    extents, report = tasks.work(inputs, None, budget, call(store, expression))
    # Copy to `bytes`. A stream that the task forwards unchanged may be a view into a whole bundle's buffer.
    return [*(Stored(None, list(map(tasks.as_bytes, stream))) for stream in extents), report]


def _single(expression: Expression, budget: int, inputs: list[object]) -> object:
    return _reported(expression, budget, inputs)[0]


def _single_for_client(expression: Expression, budget: int, inputs: list[object]) -> object:
    """Like `_single`. As in dask.bag, elements that cannot be pickled fail only if Dask moves them to another worker."""
    return _reported(expression, budget, inputs, tasks.store)[0]


def _sent(expression: Expression, budget: int, inputs: list[object]) -> list[object]:
    """Return a sender's bundle, followed by `(size, checksum, checksums of the inputs, report)`."""
    *streams, report = _reported(expression, budget, inputs)
    bundle = bundles.bundle_of((index, blob) for index, one in enumerate(streams) for blob in one.extents)
    return [bundle, (len(bundle.data), bundles.checksum(bundle), list(map(bundles.checksum, inputs)), report)]


def _result(expression: Expression, budget: int, inputs: list[object]) -> tuple[bytes, Report]:
    value, report = tasks.work(inputs, None, budget, expression)
    # Pickle the result here, because Dask and Ray would otherwise return read-only arrays.
    return bytes(tasks.dump(value)), report


def _elements(expression: Expression, budget: int, inputs: list[object]) -> object:
    value, report = tasks.work(inputs, None, budget, expression)
    _announce(report.skipped)
    return value


def _announced(expression: Expression, budget: int, inputs: list[object]) -> list[Any]:
    """Like `_reported`, for a graph that Dask's client runs, which fetches no reports."""
    outputs = _reported(expression, budget, inputs, tasks.store)
    _announce(outputs[-1].skipped)
    return outputs


def _announce(skipped: tasks.Skipped) -> None:
    """Warn Dask's client of skipped elements."""
    if skipped:
        from distributed import warn

        warn(tasks.summary(skipped), UserWarning)


def _continued(function: each.Function, carry: Part, part: Part, is_later: bool) -> tuple[Part, Part]:
    """Return the running totals of a partition, and the last total, which is carried to the next partition."""
    start = tuple(carry)
    (totals,) = each.accumulated(function, start, part)
    return totals[len(start) * is_later :], totals[-1:]
