"""Graphs of tasks: how arrays, bags and estimators use a cluster.

A `Task` only describes a call. Tasks form a graph by taking other tasks as arguments. `Engine.start` hands a whole
graph to the cluster, which orders the tasks, moves results between workers, and recomputes a dead worker's results.
"""

from __future__ import annotations

import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, NoReturn

from coterie._distributed.tasks import Parcel, Slot, call as call, enter as enter, packed  # noqa: PLC0414 - `ENTRY` names this module
from coterie._pool.functions import Dumper
from coterie._pool.progress import Watcher, bar as new_bar
from coterie._serialization.namespaces import WorkerNamespace
from coterie.exceptions import ConfigError


class Task:
    """A call that a worker will make. It may be made again after a worker has died.

    A `Task`, `Output`, `Handle` or `Shared` among the arguments, or in a list that is an argument, is replaced by its value,
    which the function must not change. `name` appears on the cluster's dashboard. With `outputs`, the function returns a
    list of that length, whose items travel separately: use ``task[index]``, and never the task itself.
    """

    __slots__ = ("args", "function", "name", "outputs")

    def __init__(
        self, name: str, function: Callable[..., object], *args: object, outputs: int | None = None
    ) -> None:
        self.name = name
        self.function = function
        self.outputs = outputs
        self.args: tuple[Any, ...] = args

    def __getitem__(self, index: int) -> Output:
        return Output(self, index)


class Output(NamedTuple):
    """One of the several results of a task."""

    task: Task
    position: int


class Handle:
    """A result that stays on the workers until this object is dropped. It keeps the connection open."""

    __slots__ = ("engine", "graph", "modules", "reference")

    def __init__(self, engine: Engine, reference: Any, graph: Any = None) -> None:
        #: `reference` is a Dask future or a Ray object reference.
        self.engine = engine
        self.reference = reference
        #: The engine's record of the tasks that were started together with this one. Its `total` attribute is the
        #: number of those tasks.
        self.graph = graph
        #: The program's modules that the value may refer to.
        self.modules = frozenset[str]()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "data that is persisted on a cluster cannot be pickled; compute it first, with its own method compute"
        )


class Shared:
    """An argument of many tasks, such as a user's function. It is pickled and sent once; each task gets its own copy."""

    __slots__ = ("task",)

    def __init__(self, thing: object) -> None:
        self.task = Task("arguments", _unchanged, packed(Dumper(WorkerNamespace()), thing))


def _unchanged(parcel: Parcel) -> Parcel:
    return parcel


def constant(task: Task) -> Parcel | None:
    """Return the pickled value if this is the task of a `Shared`, so that an engine need not run it. Else None."""
    return task.args[0] if task.function is _unchanged else None


#: A reference to a value on a worker.
Source = Task | Output | Handle
#: A task, its pickled call, and its dependencies.
PickledTask = tuple[Task, Parcel, list[Source]]


#: The memory per task, in bytes, to plan for if the workers are not known yet. It is that of a small worker.
UNKNOWN_MEMORY = 1 << 28


class Engine(ABC):
    """Workers that run graphs of tasks."""

    #: Whether the workers are those of a pool on this machine.
    is_local = False
    #: The address of the cluster, if it is known.
    address: str | None = None

    @property
    def is_open(self) -> bool:
        """Whether this process can use the engine."""
        return True

    def is_submitting(self) -> bool:
        """Whether this thread is pickling a graph for a `distributed.Client` of this engine's cluster."""
        return False

    @property
    @abstractmethod
    def size(self) -> int:
        """The number of tasks that can run at a time now; at least 1."""

    @property
    def memory(self) -> float:
        """The memory per running task on the smallest worker, in bytes; infinite if no limit is known."""
        return math.inf

    @property
    def is_elastic(self) -> bool:
        """Whether the number of workers is known to change."""
        return False

    @property
    def spread(self) -> int:
        """How many tasks slow work needs, so that workers that arrive later get some; 0 if none can arrive."""
        return 0

    @abstractmethod
    def start(self, sources: Sequence[Source]) -> list[Handle]:
        """Start to compute values, without waiting. Intermediate values are freed after their last use."""

    @abstractmethod
    def wait(self, handles: Sequence[Handle], progress: bool | Watcher = False) -> None:
        """Wait until values exist. If a task fails, raise its original exception.

        After an exception, Ctrl-C included, the tasks that have not run are canceled.
        """

    @abstractmethod
    def fetch(self, handles: Sequence[Handle]) -> list[Any]:
        """Bring values to this process. Arrays among them may be read-only."""

    def run(self, sources: Sequence[Source], progress: bool | Watcher = False) -> list[Any]:
        """Compute values, and return them."""
        handles = self.start(sources)
        self.wait(handles, progress)
        return self.fetch(handles)

    def cancelling_on_error(self, handles: Sequence[Handle]) -> contextlib.AbstractContextManager[None]:  # noqa: ARG002 - for subclasses
        """Return a context in which an exception, Ctrl-C included, cancels those of these tasks that have not run."""
        return contextlib.nullcontext()

    def own(self, handle: Handle) -> Any:
        """Return the reference of a handle, which must belong to this engine."""
        if handle.engine is not self:
            raise ConfigError(
                "this data was persisted on another cluster; compute there, or leave out engine="
            )
        return handle.reference


class Polled(Engine):
    """An engine that is polled to find out whether values exist."""

    def wait(self, handles: Sequence[Handle], progress: bool | Watcher = False) -> None:
        for handle in handles:
            self.own(handle)
        graphs = list({id(handle.graph): handle.graph for handle in handles}.values())
        total = sum(graph.total for graph in graphs)
        bar = None
        done = 0
        try:
            with self.cancelling_on_error(handles):
                bar = new_bar(progress, total, "tasks")
                while not self._poll(handles):
                    if bar is not None and (unfinished := self._unfinished(graphs)) is not None:
                        bar.to(done := max(done, total - unfinished))
            if bar is not None:
                bar.to(total)
        finally:
            if bar is not None:
                bar.close()

    @contextlib.contextmanager
    def cancelling_on_error(self, handles: Sequence[Handle]) -> Iterator[None]:
        try:
            yield
        except BaseException:
            with contextlib.suppress(Exception):  # canceling fails if the connection is lost
                self._cancel(handles)
            raise

    @abstractmethod
    def _poll(self, handles: Sequence[Handle]) -> bool:
        """Wait for a moment, and return whether the values exist."""

    @abstractmethod
    def _unfinished(self, graphs: list[Any]) -> int | None:
        """Return how many tasks of these graphs have yet to end; None if unknown."""

    @abstractmethod
    def _cancel(self, handles: Sequence[Handle]) -> None:
        """Cancel the tasks that have not run."""


def calls(sources: Iterable[Source]) -> Iterator[PickledTask]:
    """Yield each task of a graph after its dependencies, with its pickled call and those dependencies."""
    dump = Dumper(WorkerNamespace())
    seen: set[Task] = set()
    # Each entry holds a task's unvisited dependencies, the task itself, its arguments, and all its dependencies.
    stack: list[tuple[Iterator[Source], Task | None, list[object], list[Source]]]
    stack = [(iter(sources), None, [], [])]
    # Use an explicit stack instead of recursion, because a graph may be thousands of tasks deep.
    while stack:
        waiting, task, args, dependencies = stack[-1]
        for source in waiting:
            needed = source.task if isinstance(source, Output) else source
            if isinstance(needed, Task) and needed not in seen:
                seen.add(needed)
                args, dependencies = _with_slots(needed)
                stack.append((iter(dependencies), needed, args, dependencies))
                break
        else:
            stack.pop()
            if task is not None:
                yield task, packed(dump, (task.function, args)), dependencies


def _with_slots(task: Task) -> tuple[list[object], list[Source]]:
    """Replace the dependencies among a task's arguments by slots. Return the arguments and the dependencies."""
    dependencies: list[Source] = []

    def slot(one: object) -> object:
        if not isinstance(one, (Task, Output, Handle, Shared)):
            return one
        dependencies.append(one.task if isinstance(one, Shared) else one)
        return Slot(len(dependencies) - 1, isinstance(one, Shared))

    return [list(map(slot, arg)) if type(arg) is list else slot(arg) for arg in task.args], dependencies
