"""Bags on a cluster. Their tasks become a graph, and the stored results stay on the workers as pickles.

Each stream is a value of the graph, and costs the cluster about a millisecond. A shuffle has one stream for
each pair of partitions, so the graph is interrupted there. Once the sizes are known, the streams travel in
bundles.
"""

from __future__ import annotations

import itertools
import operator
import pickle
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from coterie._pool.progress import Watcher
from coterie._pool.remote import graph
from coterie.bag import _csv, _elements as each, _keys as keys, _sorting as sorting, _tasks as tasks
from coterie.bag._explained import operation
from coterie.bag._plans import even_cuts
from coterie.bag._sharing import in_order
from coterie.bag._tasks import Call, Held, Piece, Stored, Task, call, leaves

# The most streams of a shuffle that travel one by one.
_DIRECT = 32
# The bytes that a task divides into bundles, or collects from them.
_BUNDLED = 1 << 25

# The bytes that a task has stored, the elements that it has skipped, and its warnings.
Report = tuple[int, tasks.Skipped, list[str]]


class ClusterRun(tasks.Run):
    """One computation on a cluster."""

    def __init__(self, engine: graph.Engine, budget: int, progress: bool | Watcher) -> None:
        super().__init__(None, budget, shares_files=False)
        self._engine, self._progress = engine, progress
        # In a shuffle with bundles, the first sender has the streams of all, and the others have none.
        self._streams: dict[Task, list[graph.Source]] = {}
        self._names: dict[Task, str] = {}
        self._reports: list[graph.Output] = []
        # By the ids of the arguments, which are kept so that no id is reused.
        self._arguments: dict[tuple[int, ...], tuple[list[Any], graph.Shared]] = {}
        self._keeps_all = False

    def results(self, expressions: Sequence[Any], *, one_by_one: bool = False) -> Iterator[Any]:
        remote = list(filter(tasks.needs_workers, expressions))
        self._finish(remote)
        handles, _ = self._run(
            [self._task(*task, _result) for task in self._named(remote)], waits=not one_by_one
        )
        values = self._fetched(handles, 1 if one_by_one else 16 * self._engine.size)
        for expression in expressions:
            yield next(values) if tasks.needs_workers(expression) else expression

    def _fetched(self, handles: list[graph.Handle], count: int) -> Iterator[Any]:
        """Yield results, which come `count` at a time, and are then freed on the workers."""
        while handles:
            with tasks.located():
                self._engine.wait(handles[:count])
            for pickled, report in self._engine.fetch(handles[:count]):
                self._note(report)
                yield pickle.loads(pickled)
            del handles[:count]

    def prepared(self, expressions: Sequence[Any]) -> list[Any]:
        self._keeps_all = True
        self._finish(expressions)
        self._run([])
        return list(map(self._bound, expressions))

    def stored(self, expressions: Sequence[Any]) -> list[Any]:
        self._finish(expressions)
        named = self._named([call(tasks.alone, part) for part in expressions])
        handles, _ = self._run([self._outputs(name, part, 1)[0] for name, part in named])
        return list(map(Held, handles))

    def failed(self, error: BaseException) -> None:
        # A notebook keeps the last error, whose traceback would keep the values on the workers.
        self._streams.clear()
        self._reports.clear()
        for raised in (error, error.__context__ or error):  # the second is the cluster's own
            traceback.clear_frames(raised.__traceback__)

    def _run(
        self, sources: Sequence[graph.Source], later: Iterable[Any] = (), *, waits: bool = True
    ) -> tuple[list[graph.Handle], dict[graph.Task, int]]:
        """Run the graph for some values, and for the streams that `later` expressions need.

        Return the handles of the values, and the bytes of each task that has a report.
        """
        if not self._keeps_all:
            needed = {leaf.task for leaf in leaves(later) if type(leaf) is Piece}
            self._streams = {task: streams for task, streams in self._streams.items() if task in needed}
        reports, self._reports = self._reports, []
        kept = list(itertools.chain(*self._streams.values()))
        # Another graph would compute these streams again, with other elements if functions draw random numbers.
        with tasks.located():
            handles = self._engine.start([*reports, *kept, *sources])
            self._engine.wait(handles if waits else handles[: len(reports)], self._progress)
        rest = iter(handles[len(reports) :])
        for streams in self._streams.values():
            streams[:] = itertools.islice(rest, len(streams))
        sizes = map(self._note, self._engine.fetch(handles[: len(reports)]))
        return list(rest), {report.task: size for report, size in zip(reports, sizes, strict=True)}

    def _note(self, report: Report) -> int:
        size, skipped, warnings = report
        self._skipped |= skipped
        self._warnings |= dict.fromkeys(warnings)
        return size

    def _finish(self, expressions: Iterable[Any]) -> None:
        """Add the tasks that expressions need to the graph, and run it up to the last large shuffle."""
        expressions = list(expressions)
        shuffles = _large_shuffles(expressions, self._streams)
        steps = list(tasks.steps(expressions, self._streams))
        while steps:
            due = [task for task in steps.pop() if task not in self._names]
            senders = {task: None for first in due for task in shuffles.get(first, ())}
            sent: dict[Task, graph.Task] = {}
            for task, (name, expression) in zip(
                due, self._named([task.expression for task in due]), strict=True
            ):
                self._names[task] = name
                if task in senders:
                    sent[task] = self._task(name, expression, _together, outputs=2)
                    self._reports.append(sent[task][1])
                else:
                    self._streams[task] = self._outputs(name, expression, task.count)
            if sent:
                later = [task.expression for step in steps for task in step if task not in self._names]
                self._shuffle(sent, [shuffles[task] for task in due if task in shuffles], expressions + later)

    def _shuffle(self, sent: dict[Task, graph.Task], shuffles: list[list[Task]], later: list[Any]) -> None:
        """Run the senders of shuffles, and add the tasks that bring their streams together, without unpickling."""
        handles, sizes = self._run([task[0] for task in sent.values()], later)
        held = dict(zip(sent, handles, strict=True))
        for senders in shuffles:
            name, count = f"{self._names[senders[0]]}-shuffle", senders[0].count
            width = max(self._engine.size, sum(sizes[sent[task]] for task in senders) // _BUNDLED + 1)
            cuts = even_cuts(count, min(width, count))
            bundles = [
                graph.Task(
                    name, _bundled, cuts, [held[task] for task in senders[start:end]], outputs=len(cuts) - 1
                )
                for start, end in itertools.pairwise(even_cuts(len(senders), min(width, len(senders))))
            ]
            self._streams |= {task: [] for task in senders}
            for index, (start, end) in enumerate(itertools.pairwise(cuts)):
                column = graph.Task(name, _collected, [task[index] for task in bundles], outputs=end - start)
                self._streams[senders[0]] += [column[stream] for stream in range(end - start)]

    def _outputs(self, name: str, expression: Call, count: int) -> list[graph.Source]:
        """Add a task to the graph, and return its streams."""
        if expression.function is each.accumulated:
            # A chain of tasks, since a single one would need all partitions at once.
            function, carry, *parts = expression.args
            totals: list[graph.Source] = []
            for part in parts:
                own, last = self._outputs(name, call(_continued, function, carry, part, bool(totals)), 2)
                totals.append(own)
                carry = Held(last)
            return totals
        if _has_remarks(expression):
            task = self._task(name, expression, _reported, outputs=count + 1)
            self._reports.append(task[count])
        elif count == 1:
            return [self._task(name, expression, _single)]
        else:
            task = self._task(name, expression, _several, outputs=count)
        return [task[index] for index in range(count)]

    def _named(self, expressions: list[Any]) -> list[tuple[str, Any]]:
        """Return the name and the expression for each task of a step."""
        names = [operation(expression, self._names) for expression in expressions]
        return list(zip(names, self._sharing(expressions), strict=True))

    def _task(
        self, name: str, expression: Any, function: Callable[..., Any], outputs: int | None = None
    ) -> graph.Task:
        """Return the task in which one of the functions below evaluates an expression."""
        slots: dict[Any, int] = {}

        def slotted(part: Any) -> Any:
            if type(part) is Call:
                return part.changed(slotted)
            if type(part) is Stored:  # persisted here, in a file that the workers cannot open
                return Stored(None, list(part.pickles()))
            source = part.source if type(part) is Held else part
            is_input = isinstance(source, (graph.Source, graph.Shared))
            return tasks.Slot(slots.setdefault(source, len(slots))) if is_input else part

        # In a tuple, as a graph looks into lists.
        work = slotted(self._bound(expression)), self._budget
        return graph.Task(name, function, work, list(slots), outputs=outputs)

    def _bound(self, expression: Any) -> Any:
        if type(expression) is Piece:
            return Held(self._streams[expression.task][expression.stream])
        if type(expression) is not Call:
            return expression
        args = tuple(arg for arg in expression.args if type(arg) is not Piece or self._streams[arg.task])
        return expression._replace(args=args).changed(self._bound)

    def _sharing(self, expressions: list[Any]) -> list[Any]:
        """Take arguments out of the expressions that have them in common, so that they are pickled once."""
        users, objects = defaultdict[int, set[int]](set), {}
        for index, expression in enumerate(expressions):
            for leaf in leaves([expression]):
                if type(leaf) not in (Piece, Held, Stored, int, bool, type(None)):
                    users[id(leaf)].add(index)
                    objects[id(leaf)] = leaf
        # Those of the same tasks are pickled together, so that what they share stays one object.
        groups = defaultdict[frozenset[int], list[int]](list)
        for address, indexes in users.items():
            if len(indexes) > 1:
                groups[frozenset(indexes)].append(address)
        calls: dict[int, Call] = {}
        for addresses in map(tuple, groups.values()):
            if addresses not in self._arguments:
                values = [objects[address] for address in addresses]
                self._arguments[addresses] = values, graph.Shared(values)
            _, shared = self._arguments[addresses]
            calls |= {address: call(operator.getitem, shared, at) for at, address in enumerate(addresses)}

        def changed(part: Any) -> Any:
            return part.changed(changed) if type(part) is Call else calls.get(id(part), part)

        return list(map(changed, expressions)) if calls else expressions


def _large_shuffles(expressions: list[Any], done: dict[Task, Any]) -> dict[Task, list[Task]]:
    """Return the senders of each shuffle that has many streams, under the first of them."""
    shuffles = {}
    for node in in_order(expressions, done)[0]:
        senders = [arg.task for arg in node.args if type(arg) is Piece] if type(node) is Call else []
        is_large = len(senders) > 1 and senders[0].count > 1 and len(senders) * senders[0].count > _DIRECT
        if is_large and senders[0].expression.function in (keys.scatter, sorting.ranges):
            shuffles[senders[0]] = senders
    return shuffles


def _has_remarks(expression: Any) -> bool:
    """Return whether an expression may skip elements, or warn."""
    return type(expression) is Call and (
        "skips" in expression.kwds
        or expression.function is _csv.rows
        or any(map(_has_remarks, (*expression.args, *expression.kwds.values())))
    )


# What workers run


def _reported(work: tuple[Any, int], inputs: list[Any]) -> list[Any]:
    """Return the streams of an expression, and then a report."""
    warnings: list[str] = []
    extents, skipped = tasks.work(inputs, None, work[1], call(tasks.store, work[0]), warnings)
    streams = [Stored(None, stream) for stream in extents]
    return [*streams, (sum(stream.size for stream in streams), skipped, warnings)]


def _several(work: tuple[Any, int], inputs: list[Any]) -> list[Any]:
    return _reported(work, inputs)[:-1]


def _single(work: tuple[Any, int], inputs: list[Any]) -> Any:
    return _reported(work, inputs)[0]


def _together(work: tuple[Any, int], inputs: list[Any]) -> list[Any]:
    *streams, report = _reported(work, inputs)
    return [streams, report]


def _result(work: tuple[Any, int], inputs: list[Any]) -> tuple[bytes, Report]:
    warnings: list[str] = []
    value, skipped = tasks.work(inputs, None, work[1], work[0], warnings)
    # Pickled here, because Dask and Ray would return arrays that are read-only.
    return bytes(tasks.dump(value)), (0, skipped, warnings)


def _collected(senders: list[list[Stored]]) -> list[Stored]:
    """Join the first streams of all senders, the second ones, and so on."""
    return [
        Stored(None, [extent for stream in streams for extent in stream.extents])
        for streams in zip(*senders, strict=True)
    ]


def _bundled(cuts: list[int], senders: list[list[Stored]]) -> list[list[Stored]]:
    streams = _collected(senders)
    return [streams[start:end] for start, end in itertools.pairwise(cuts)]


def _continued(function: each.Function, carry: Any, part: Any, is_later: bool) -> tuple[list[Any], list[Any]]:
    """Return the running totals of a partition, and the last one for the next partition."""
    start = tuple(carry)
    (totals,) = each.accumulated(function, start, part)
    return totals[len(start) * is_later :], totals[-1:]
