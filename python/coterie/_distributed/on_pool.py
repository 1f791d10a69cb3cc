"""Runs task graphs on a pool on this machine. Intermediate values are kept in this process."""

from __future__ import annotations

import heapq
import queue
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import Any, NamedTuple, Protocol, TypeAlias

from coterie._distributed.graph import Handle, Output, Polled, Source, Task, call, calls, constant
from coterie._distributed.tasks import Parcel
from coterie._pool.progress import INTERVAL


class LocalPool(Protocol):
    """What an engine needs of a `coterie.Pool`. Pools open engines, so no engine imports that class."""

    _processes: int

    def submit(self, func: Callable[..., Any], /, *args: object) -> futures.Future[Any]: ...


class PoolEngine(Polled):
    """An engine that runs tasks on a pool's workers. Each handle's `reference` is a future."""

    is_local = True

    def __init__(self, pool: LocalPool) -> None:
        self.pool = pool

    @property
    def size(self) -> int:
        return self.pool._processes  # noqa: SLF001 - the attribute is named as in multiprocessing

    def start(self, sources: Sequence[Source]) -> list[Handle]:
        graph = _Graph(self, sources)
        results = graph.results
        count = graph.count
        args = (self.pool, self.size)
        threading.Thread(target=graph.run, args=args, name="CoterieGraph", daemon=True).start()
        return [one if isinstance(one, Handle) else Handle(self, results[one], count) for one in sources]

    def _poll(self, handles: Sequence[Handle]) -> bool:
        done, pending = futures.wait(list(map(self.own, handles)), INTERVAL, futures.FIRST_EXCEPTION)
        for future in done:
            future.result()
        return not pending

    def _unfinished(self, graphs: list[_Count]) -> int | None:
        return sum(graph.unfinished for graph in graphs)

    def _cancel(self, handles: Sequence[Handle]) -> None:
        for handle in handles:
            handle.graph.is_cancelled = True

    def fetch(self, handles: Sequence[Handle]) -> list[Any]:
        return [self.own(handle).result() for handle in handles]


class _Count:
    """The progress of a graph.

    Handles refer to this object instead of the graph, so that they do not keep the graph's other values alive.
    """

    def __init__(self, total: int) -> None:
        self.total = total
        self.unfinished = total
        self.is_cancelled = False


class _Step(NamedTuple):
    """A task, with the futures of its arguments and of its results."""

    pickled: Parcel
    inputs: list[futures.Future[object]]
    outputs: list[futures.Future[object]]
    #: Whether the task returns a single result. If not, it returns a list of results.
    is_single: bool


# An event is either the index of a step that has received one more argument, or the arguments of `_pass_on` for a
# step that has finished.
_Events: TypeAlias = "queue.SimpleQueue[int | tuple[futures.Future[Any], list[futures.Future[object]], bool]]"


class _Graph:
    """Submits each task when its arguments exist. The order is depth first, so that few values exist at a time."""

    def __init__(self, engine: PoolEngine, sources: Sequence[Source]) -> None:
        # `values` is a local variable, so that a value is freed once the steps that need it are done.
        values: defaultdict[Source, futures.Future[object]] = defaultdict(futures.Future)
        self._steps: dict[int, _Step] = {}
        for task, pickled, dependencies in calls(sources):
            if (parcel := constant(task)) is not None:
                values[task].set_result(parcel)
                continue
            inputs = [engine.own(one) if isinstance(one, Handle) else values[one] for one in dependencies]
            outputs = [task] if task.outputs is None else map(task.__getitem__, range(task.outputs))
            step = _Step(pickled, inputs, [values[one] for one in outputs], task.outputs is None)
            self._steps[len(self._steps)] = step
        self.results = {one: values[one] for one in sources if isinstance(one, (Task, Output))}
        self.count = _Count(len(self._steps))

    def run(self, pool: LocalPool, size: int) -> None:
        events: _Events = queue.SimpleQueue()
        missing = {index: len(step.inputs) + 1 for index, step in self._steps.items()}
        for index in missing:
            events.put(index)
            self._notify(index, events)
        ready: list[int] = []
        running = 0
        try:
            while self.count.unfinished:
                event = events.get()
                if self.count.is_cancelled:
                    raise futures.CancelledError  # noqa: TRY301 - the handler below passes it to the results
                if isinstance(event, int):
                    missing[event] -= 1
                    if not missing[event]:
                        heapq.heappush(ready, event)
                else:
                    _pass_on(*event)
                    self.count.unfinished -= 1
                    running -= 1
                del event
                while ready and events.empty() and running <= size:
                    self._submit(pool, heapq.heappop(ready), events)
                    running += 1
        except BaseException as error:  # noqa: BLE001 - it is set on all unfinished results
            self._steps.clear()
            for result in self.results.values():
                if not result.done():
                    result.set_exception(error)

    def _notify(self, index: int, events: _Events) -> None:
        for value in self._steps[index].inputs:
            value.add_done_callback(lambda _: events.put(index))

    def _submit(self, pool: LocalPool, index: int, events: _Events) -> None:
        pickled, inputs, outputs, is_single = self._steps.pop(index)
        future = pool.submit(call, pickled, *(value.result() for value in inputs))
        future.add_done_callback(lambda done: events.put((done, outputs, is_single)))


def _pass_on(done: futures.Future[Any], outputs: list[futures.Future[object]], is_single: bool) -> None:
    for output, value in zip(outputs, [done.result()] if is_single else done.result(), strict=True):
        output.set_result(value)
