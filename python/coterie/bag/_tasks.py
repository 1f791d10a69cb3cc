"""How bags are computed: expressions that workers evaluate, and tasks whose results are stored for others.

A partition is an expression: a `Call` whose arguments may be calls, too. A worker evaluates the whole expression at
once, so the elements of a partition go through all of its functions one by one. A `Task` is used where several
partitions need the same result, or where a result depends on several partitions. A task's results are stored. Small
results stay in the program's memory. Large results go to a temporary file, which the system keeps in memory
as long as there is room.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import pickle
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn, Self, TypeAlias, TypeVar

from coterie._base.system import scratch_files
from coterie._base.system.files import read_at
from coterie._pool.failures import add_note
from coterie._pool.functions import dump_by_name, dump_by_value
from coterie._serialization.namespaces import WorkerNamespace
from coterie.bag._identity import Dump, LocalPickle, dump_shared

T = TypeVar("T")
#: A `Call`, a `Piece`, a `Slot`, stored elements, or a plain value.
Expression: TypeAlias = object
#: The elements of a partition.
Part = Iterable[object]

# One piece of a stored stream: either the pickle itself, or its `(offset, length)` in the file.
Extent = bytes | memoryview | tuple[int, int]
# Pickles whose total size is below this are not worth writing to a file.
_SMALL = 1 << 12
# Pickles of this total size or more stay in memory, because Linux writes at most about 2 GiB in one call.
_HUGE = 1 << 30
# The size of the pickles that a stream is divided into.
_PICKLE = 1 << 20
_NO_CALLS = frozenset[int]()
_NO_KEYWORDS: Mapping[str, Any] = {}
# Creates a named tuple several times as fast as its constructor or `_replace`. A plan has many thousands of them.
_new = tuple.__new__
# The maximum number of errors that the warning about skipped elements shows.
REASONS = 3
#: For each `Skips.number`: how many elements were skipped, and the errors of the first few.
Skipped = dict[int, tuple[int, list[str]]]


class Call(NamedTuple):
    """A function call that a worker makes after it has evaluated the calls among the arguments."""

    function: Callable[..., object]
    args: tuple[Any, ...]
    kwds: Mapping[str, Any]
    #: Whether the call returns a partition's elements. If so, it can be shared between several results.
    is_partition: bool = False

    def changed(self, change: Callable[[Expression], Expression]) -> Call:
        """Return the same call with changed arguments."""
        function, args, kwds, is_partition = self
        kwds = {name: change(value) for name, value in kwds.items()} if kwds else kwds
        return _new(Call, (function, tuple(map(change, args)), kwds, is_partition))

    def with_keywords(self, **kwds: Expression) -> Call:
        """Return the same call with added or replaced keyword arguments."""
        return self._replace(kwds={**self.kwds, **kwds})


def call(function: Callable[..., object], /, *args: Expression, **kwds: Expression) -> Call:
    """Return the expression of a function call."""
    return _new(Call, (function, args, kwds, False))


def as_partitions(expressions: Iterable[Expression]) -> tuple[Expression, ...]:
    """Mark calls as ones that return elements, which can be stored if several results need them."""
    return tuple(
        [
            _new(Call, (*one[:-1], True)) if type(one) is Call and not one.is_partition else one
            for one in expressions
        ]
    )


def for_each(template: Call, position: int, parts: Iterable[Expression]) -> list[Call]:
    """Return a partition for each part: the call `template`, with the part inserted among its arguments."""
    function, args, kwds, _ = template
    before = args[:position]
    after = args[position:]
    return [_new(Call, (function, (*before, part, *after), kwds, True)) for part in parts]


@dataclass(slots=True, eq=False, repr=False)
class Task:
    """An expression that is evaluated once. It returns `count` streams (iterables), which are stored."""

    expression: Call
    count: int


class Piece(NamedTuple):
    """A reference to one of a task's streams, for use in another expression."""

    task: Task
    stream: int = 0


def pieces(expression: Call, count: int) -> list[Piece]:
    """Create a task from an expression that returns `count` streams, and return a reference to each stream."""
    task = Task(expression, count)
    return [Piece(task, index) for index in range(count)]


def once(expression: Expression) -> Piece:
    """Wrap an expression in its own task, so that it is evaluated once and its elements are stored."""
    return _new(Piece, (Task(_new(Call, (alone, (expression,), _NO_KEYWORDS, False)), 1), 0))


def once_for_several(expression: Expression) -> Piece:
    """Like `once`, but readers in the same process get the very objects for which no copy can stand in."""
    return Piece(Task(call(for_several, expression), 1))


class Slot(NamedTuple):
    """An argument that reaches the worker separately from the expression, such as one that several tasks share."""

    slot: int


def joined(*parts: Iterable[T]) -> Iterator[T]:
    """Return the elements of all parts. In an expression, a part is evaluated only when its elements are needed."""
    return itertools.chain.from_iterable(parts)


def exchanged(*_senders: Call, **_second_round: object) -> NoReturn:
    """Mark the expression of a task as a shuffle. Its streams are those of all senders, joined in order.

    This function is never called, because `Run` and `ClusterRun` each plan the shuffle themselves. A sender is a call
    that divides its last argument, a partition, into streams. The keywords go to the senders of a second round.
    """
    raise NotImplementedError


def senders(task: Task) -> Sequence[Call]:
    """Return the expressions that workers evaluate for a task."""
    return task.expression.args if task.expression.function is exchanged else [task.expression]


class Report(NamedTuple):
    """What a task tells the caller beside its result."""

    skipped: Skipped
    #: The forms of the keys that the task has sent into a shuffle: see `scatter`.
    key_forms: set[object]


class _Here(threading.local):
    """The state of the task that a worker is running."""

    shared: Sequence[object] = ()
    #: The file for large results; None if there is no file that all workers can open.
    path: str | None = None
    #: How many bytes this worker may hold in memory.
    budget: int = 0
    #: Returns the file and line that were read last.
    location: Callable[[], str] | None = None
    report: Report
    #: The exit stack of each file that the task has opened; None outside a task.
    files: list[contextlib.ExitStack] | None = None
    #: The total number of skipped elements.
    skip_count: int = 0


here = _Here()


def evaluate(expression: Expression) -> Any:
    """Evaluate an expression in this process."""
    if type(expression) is Slot:
        return here.shared[expression.slot]
    if type(expression) is not Call:
        return expression
    function, args, kwds, _ = expression
    # Evaluate the arguments of `joined` lazily, so that only one of them is in memory at a time.
    if function is joined:
        return itertools.chain.from_iterable(evaluate(arg) for arg in args)
    # Avoid `map`, which would mistake a `StopIteration` from a user's function for the end of the arguments.
    return function(
        *[evaluate(arg) for arg in args], **{name: evaluate(value) for name, value in kwds.items()}
    )


def work(
    shared: Sequence[object], path: str | None, budget: int, expression: Expression
) -> tuple[Any, Report]:
    """Evaluate an expression in a worker. Return its value and its report."""
    state = vars(here)
    files = list[contextlib.ExitStack]()
    before = state.copy()  # restored below, because a user's function may compute another bag in this thread
    state.clear()
    state.update(shared=shared, path=path, budget=budget, report=Report({}, set()), files=files)
    try:
        return evaluate(expression), here.report
    except BaseException as error:
        # Close the task's files. The traceback keeps suspended readers alive, which would keep the files open.
        for file in files:
            with contextlib.suppress(Exception):  # the task's error matters more
                file.close()
        if isinstance(error, StopIteration):
            # The caller would mistake a `StopIteration` for the end of the results.
            raised = RuntimeError("a function raised StopIteration, as next() does where nothing is left")
            if here.location is not None:
                raised.add_note(here.location())
            raise raised from error
        if here.location is not None and isinstance(error, Exception):
            add_note(error, here.location())
        raise
    finally:
        state.clear()
        state.update(before)


def skip(error: Exception, number: int) -> None:
    """Count an element that is left out because a function raised this error."""
    count, reasons = here.report.skipped.get(number, (0, []))
    if len(reasons) < REASONS:
        location = "" if here.location is None else f" ({here.location()})"
        reasons.append(f"{type(error).__name__}: {error}{location}")
    here.report.skipped[number] = count + 1, reasons
    here.skip_count += 1


def summary(skipped: Skipped) -> str:
    """Return the warning about skipped elements."""
    count = sum(each for each, _ in skipped.values())
    reasons = [reason for _, some in skipped.values() for reason in some]
    subject = "1 element was" if count == 1 else f"{count} elements were"
    return "\n".join([f"{subject} skipped:", *reasons[:REASONS], *(["…"] if count > REASONS else [])])


# Stored results


def dump(thing: object) -> bytes | memoryview:
    """Pickle data for another worker. Objects that the worker cannot import are pickled by value."""
    try:
        return dump_by_name(thing)
    except Exception:  # noqa: BLE001 - whatever a user's class raises; cloudpickle's error says more
        return dump_by_value(thing, WorkerNamespace())


def keep(path: str | None, blobs: Sequence[bytes | memoryview]) -> list[Extent]:
    """Store pickles and return their extents. If they are large, they go to the file together in one write."""
    lengths = list(map(len, blobs))
    # Keep huge data in memory. It would take several writes, and another worker could append between two of them.
    if path is None or not _SMALL <= sum(lengths) < _HUGE:
        return list(map(as_bytes, blobs))
    starts = itertools.accumulate(lengths, initial=_append(path, b"".join(blobs)))
    return [
        _LocalExtent(path, start, blob) if type(blob) is LocalPickle else (start, len(blob))
        for start, blob in zip(starts, blobs, strict=False)
    ]


class _LocalExtent(tuple[int, int]):  # noqa: SLOT001 - a tuple cannot have a slot
    """The extent of a `LocalPickle` in a file. Only the objects that it refers to stay in memory."""

    _path: str
    _rest: tuple[list[object], Dump]

    def __new__(cls, path: str, start: int, blob: LocalPickle) -> Self:
        self = super().__new__(cls, (start, len(blob)))
        self._path = path
        self._rest = blob.objects, blob.dump
        return self

    def read(self) -> LocalPickle:
        """Return the pickle."""
        (data,) = Stored(self._path, [(self[0], self[1])]).pickles()
        return LocalPickle(data, *self._rest)

    def __reduce_ex__(self, _protocol: object) -> tuple[object, ...]:
        return bytes, (self.read().portable(),)


def _append(path: str, data: bytes) -> int:
    """Append data to a file that workers may share, and return where it starts."""
    if not path:
        raise OSError(
            "this bag needs a temporary file, but none can be created: set TMPDIR to a writable directory"
        )
    try:
        return scratch_files.append(path, data)
    except OSError as error:
        error.add_note("TMPDIR names the directory for temporary files: choose one with more free space.")
        raise


def batches(elements: Iterable[T], size: int) -> Iterator[tuple[Iterator[T], Callable[[int], None]]]:
    """Divide elements into batches whose pickles have about `size` bytes.

    Each batch comes with a callback. Read the batch to its end, then call the callback with the size of its pickle.
    """
    iterator = iter(elements)
    count = 8

    def learn(length: int) -> None:
        nonlocal count
        # The batch grows by at most a factor of 8, in case the first elements were unusually small.
        count = max(1, min(8 * count, count * size // max(1, length)))

    for first in iterator:
        yield itertools.chain((first,), itertools.islice(iterator, count - 1)), learn


def store(streams: Iterable[Iterable[object]]) -> list[list[Extent]]:
    """Store streams of elements, and return where they are."""
    return [
        # Do not copy a stream that is already in the task's file, such as the output of a shuffle.
        list(stream.extents)
        if type(stream) is Stored and (stream.file and str(stream.file)) == here.path
        else list(_stored(stream))
        for stream in streams
    ]


def store_to_send(streams: Iterable[Iterable[object]]) -> list[list[Extent]]:
    """Like `store`, but raise at once if another process could not read the streams."""
    stored = store(streams)
    for extent in itertools.chain(*stored):
        if type(extent) is LocalPickle:
            extent.portable()
        elif type(extent) is _LocalExtent:
            extent.read().portable()
    return stored


def concrete(part: Iterable[Any]) -> list[Any]:
    """Return elements as a list. Iterators among them, which cannot be pickled, become lists, too."""
    elements = part if isinstance(part, list) else list(part)
    if elements and isinstance(elements[0], Iterator):
        return list(map(list, elements))
    return elements


def as_tuple(*values: object) -> tuple[object, ...]:
    """Return the arguments."""
    return values


def alone(stream: Iterable[T]) -> tuple[Iterable[T]]:
    """Wrap a stream as the only output of a task."""
    return (stream,)


@dataclass(slots=True, eq=False, repr=False)
class Batched:
    """A stream of ready-made batches. Each batch is pickled whole, which is cheaper than pickling its elements."""

    batches: Iterable[Iterable[object]]

    def __iter__(self) -> Iterator[Any]:
        return itertools.chain.from_iterable(self.batches)


@dataclass(slots=True, eq=False, repr=False)
class Whole:
    """An array or a data frame returned by a `map_partitions` function. The next such function gets it unchanged."""

    value: Any

    def __iter__(self) -> Iterator[object]:
        elements: Iterator[object] = iter(self.value)
        return elements


def unstored(part: Part) -> Part:
    """Return the original `Whole` if a stored partition was one; otherwise return its elements."""
    return next(part.batches()) if type(part) is Stored and len(part.extents) == 1 else part


def as_returned(part: Part) -> object:
    """Return the input for a `map_partitions` function: what the previous such function returned, or a list."""
    part = unstored(part)
    return part.value if type(part) is Whole else concrete(part)


@dataclass(slots=True, eq=False, repr=False)
class _ForSeveral:
    """A stream that is stored with `dump_shared`."""

    stream: Part


def for_several(stream: Part) -> tuple[_ForSeveral]:
    """Wrap a stream as the only output of a task from `once_for_several`."""
    return (_ForSeveral(stream),)


def inlined(leaf: Expression) -> Expression:
    """Return a stored stream with its data in memory, for a process that cannot open its file. Leave others unchanged."""
    return Stored(None, list(leaf.pickles())) if type(leaf) is Stored else leaf


def _stored(stream: Part | _ForSeveral, dump: Dump = dump) -> Iterator[Extent]:
    if isinstance(stream, _ForSeveral):
        yield from _stored(stream.stream, functools.partial(dump_shared, dump=dump))
        return
    stream = unstored(stream)
    if type(stream) is Whole:
        try:
            blob = dump(stream)
        except Exception:  # noqa: BLE001, S110 - an array in an open file, for example, may still be pickled element by element
            pass
        else:
            yield from keep(here.path, [blob])
            return
    if type(stream) is Batched:
        for batch in stream.batches:
            yield from keep(here.path, [dump(batch)])
        return
    for batch, learn in batches(stream, _PICKLE):
        blob = dump(concrete(batch))
        learn(len(blob))
        yield from keep(here.path, [blob])


class Stored:
    """A stream of elements that a task has stored. It can be read any number of times, and piece by piece."""

    __slots__ = ("cache", "extents", "file", "skip_calls")

    def __init__(self, file: Spill | str | None, extents: Sequence[Extent]) -> None:
        self.file = file
        self.extents = extents
        #: What this worker has derived from the elements, such as the index of a join. Pickles leave it out.
        self.cache: dict[str, Any] = {}
        #: For a persisted partition: the IDs of the `skip_errors` calls that were applied to it.
        self.skip_calls = _NO_CALLS

    def __reduce__(self) -> tuple[object, ...]:
        # An open file cannot be pickled, so send its path instead. The original object keeps the file open.
        return Stored, (None if self.file is None else str(self.file), self.extents)

    def __iter__(self) -> Iterator[Any]:
        return itertools.chain.from_iterable(self.batches())

    def __sizeof__(self) -> int:
        # Dask uses this size to place tasks and to choose which values to spill.
        return sum(map(sys.getsizeof, self.extents))

    @property
    def size(self) -> int:
        """The total size of the stream's pickles, in bytes."""
        return sum(extent[1] if isinstance(extent, tuple) else len(extent) for extent in self.extents)

    def batches(self) -> Iterator[Iterable[object]]:
        """Return the elements in the batches in which they were stored."""
        return (one.load() if type(one) is LocalPickle else pickle.loads(one) for one in self.pickles())

    def pickles(self) -> Iterator[bytes]:
        """Yield the pickle of each batch."""
        # Open the file only if an extent is stored in it, because on a cluster's worker there is no file.
        with contextlib.ExitStack() as stack:
            file = -1
            for extent in self.extents:
                if type(extent) is _LocalExtent:
                    yield extent.read()
                    continue
                if isinstance(extent, tuple) and file < 0:
                    file = scratch_files.open_for_reading(str(self.file))
                    stack.callback(os.close, file)
                yield _read(file, *extent) if isinstance(extent, tuple) else as_bytes(extent)


class Held:
    """A stream on a cluster's workers. `source` is a `Handle`, or any `Source` while a graph is being built."""

    __slots__ = ("__weakref__", "skip_calls", "source")

    def __init__(self, source: Any) -> None:
        self.source = source
        self.skip_calls = _NO_CALLS
        held.add(self)


#: All live `Held` objects. If this set is empty, there is no need to search expressions for `Held` objects.
held = weakref.WeakSet[Held]()


def as_bytes(blob: bytes | memoryview) -> bytes:
    """Copy a view, and leave a `LocalPickle` as it is."""
    return blob if isinstance(blob, bytes) else bytes(blob)


def _read(file: int, start: int, length: int) -> bytes:
    data = read_at(file, length, start)
    if len(data) != length:
        raise OSError(f"{length} bytes of a temporary file are lost")
    return data


class Spill:
    """A temporary file that workers share. It exists as long as this object does.

    If it cannot be created, its path is empty. Only a write raises an error then, because most computations need none.
    """

    def __init__(self) -> None:
        self.path = ""
        with contextlib.suppress(OSError):
            self._file, self.path = scratch_files.create()

    def __str__(self) -> str:
        return self.path

    def __del__(self) -> None:
        if self.path:
            self._file.close()


# Searching expressions


def needs_workers(expression: Expression) -> bool:
    """Return whether an expression needs workers, as opposed to being plain data in this process."""
    return type(expression) in (Call, Piece, Stored, Held)


def leaves(expressions: Iterable[Expression]) -> Iterator[object]:
    """Yield the arguments in expressions that are not calls."""
    waiting = list(expressions)[::-1]
    while waiting:
        expression = waiting.pop()
        if type(expression) is not Call:
            yield expression
            continue
        if expression.kwds:
            waiting += [*expression.kwds.values()][::-1]
        waiting += expression.args[::-1]


def common_leaves(expressions: Iterable[Expression]) -> list[tuple[object, frozenset[int]]]:
    """Return each leaf that occurs in several expressions, with the indices of those expressions."""
    # Leaves are identified by `id`, since many cannot be hashed.
    users: dict[int, tuple[object, set[int]]] = {}
    for index, expression in enumerate(expressions):
        for leaf in leaves([expression]):
            if (entry := users.get(id(leaf))) is None:
                users[id(leaf)] = leaf, {index}
            else:
                entry[1].add(index)
    return [(leaf, frozenset(indices)) for leaf, indices in users.values() if len(indices) > 1]


def map_leaves(change: Callable[[Expression], Expression], expression: Expression) -> Expression:
    """Return an expression in which `change` has replaced each argument that is not a call."""
    if type(expression) is not Call:
        return change(expression)
    function, args, kwds, is_partition = expression
    args = tuple([map_leaves(change, arg) if type(arg) is Call else change(arg) for arg in args])
    kwds = {name: map_leaves(change, value) for name, value in kwds.items()} if kwds else kwds
    return _new(Call, (function, args, kwds, is_partition))


def replaced(expressions: Iterable[Expression], new: Mapping[int, Expression]) -> list[Expression]:
    """Replace leaves in expressions. `new` maps the `id` of a leaf to its replacement."""
    return [map_leaves(lambda leaf: new.get(id(leaf), leaf), expression) for expression in expressions]


def dependencies(expressions: Iterable[Expression]) -> Collection[Task]:
    """Return the tasks whose streams these expressions read directly, in order of first use."""
    return dict.fromkeys(leaf.task for leaf in leaves(expressions) if type(leaf) is Piece)


def steps(expressions: Iterable[Expression], done: Container[Task] = ()) -> Iterator[list[Task]]:
    """Yield the unfinished tasks that expressions need, level by level, starting with the direct dependencies."""
    while tasks := [task for task in dependencies(expressions) if task not in done]:
        yield tasks
        expressions = [task.expression for task in tasks]
