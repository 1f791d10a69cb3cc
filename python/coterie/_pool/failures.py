"""Pickling of the exceptions that tasks raise.

pickle rebuilds an exception by calling its class with its `args`, which goes wrong if the constructor takes anything
else. Here an exception is created without its constructor, and is given its `args` and attributes, as pickle does for
ordinary objects. A part that cannot be pickled or unpickled costs only itself.
"""

from __future__ import annotations

import contextlib
import copyreg
import functools
import io
import pickle
import traceback
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from types import BuiltinFunctionType, MemberDescriptorType, TracebackType
from typing import Any, cast

from coterie._base.borrowed.stdlib import REDUCERS, MaybeEncodingError, RemoteTraceback
from coterie._pool.side_effects import SentDescriptors, Transfer, refusing_reducers
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import CLUSTER_REDUCERS, Reduced, Reducers
from coterie.exceptions import TaskError

_TBLIB = "tblib.pickling_support"
# The reducers of multiprocessing, for objects such as connections.
_SHARING_REDUCERS: Reducers = REDUCERS
# How many exceptions of a chain of causes are sent.
_CAUSES_MAX = 16
# How many characters of its text stand in for a value that cannot be pickled.
_TEXT_MAX = 10_000
_PLAIN = frozenset({str, bytes, int, float, bool, type(None)})
# The descriptor is used directly, because a class may be frozen, or give the name another meaning.
_ARGS = vars(BaseException)["args"]
# `vars` fails for a class that mypyc has compiled, which hides this descriptor.
_attributes_of: Callable[[BaseException], dict[str, Any]] = vars(BaseException)["__dict__"].__get__

# Pickles of one exception, the most complete one first. The receiver uses the first that it can unpickle.
_Pickles = list[bytes]
_Reduce = Callable[[BaseException], Reduced]


def dump_failure(error: BaseException, sent: SentDescriptors | None = None) -> bytes:
    """Pickle an exception, the text of its traceback, and a summary in case it cannot be rebuilt."""
    try:
        text = "".join(traceback.format_exception(error))
        summary = "".join(traceback.format_exception_only(error)).strip()
    except BaseException:  # noqa: BLE001 - whatever a user's __getattr__ or __notes__ raises
        summary = type(error).__name__
        text = f"{''.join(traceback.format_tb(error.__traceback__))}{summary}\n"
    try:
        with Transfer(sent) as transferring:
            pickles = _ErrorDumper(transferring).dump(error)
    except BaseException as why:  # noqa: BLE001 - not even the class can be pickled
        pickles = _ErrorDumper(refusing_reducers()).dump(unencodable(why, error))
    # Put the text in triple quotes, as multiprocessing does for its `RemoteTraceback`.
    return pickle.dumps((f'\n"""\n{text}"""', summary, pickles))


def rebuild_error(failure: bytes, source: str, index: int | None = None) -> BaseException:
    """Return the exception that `dump_failure` has pickled.

    As in multiprocessing, its cause is the worker's traceback. The cause that it had in the worker comes after that.
    """
    text, summary, pickles = pickle.loads(failure)
    try:
        error = _load(pickles)
    except Exception as why:  # noqa: BLE001 - whatever the import of a user's class raises
        error = TaskError(
            f"{source} raised an exception that cannot be rebuilt here ({why!r}): {summary}", index=index
        )
    remote = RemoteTraceback(text)
    remote.__cause__ = error.__cause__
    set_cause(error, remote)
    return error


def unencodable(why: BaseException, thing: object) -> BaseException:
    """Return the error for a result that cannot be pickled."""
    try:
        error: BaseException = MaybeEncodingError(why, thing)
    except BaseException as unprinted:  # noqa: BLE001 - whatever a user's __repr__ raises
        shown = f"<{type(thing).__name__} whose repr raises {type(unprinted).__name__}>"
        error = MaybeEncodingError(why, shown)
    error.__cause__ = why
    error.reason = why  # type: ignore[attr-defined]  # the executor raises pickle's own error instead
    return error


def set_cause(error: BaseException, cause: BaseException | None) -> None:
    """Set the cause of an exception, even if its class is frozen."""
    vars(BaseException)["__cause__"].__set__(error, cause)


def add_note(error: BaseException, note: str) -> None:
    """Add a note to an exception, even if its class is frozen."""
    attributes = _attributes_of(error)
    attributes["__notes__"] = [*attributes.get("__notes__", ()), note]


def reduce_error(error: BaseException) -> Reduced:
    """Reduce an exception so that it is unpickled with its class and message, whatever its constructor."""
    return _ErrorDumper({}).reduce_whole(error)


def tblib_reducers() -> Reducers:
    """Return a reducer for each exception class that tblib has registered.

    `dask.multiprocessing` makes tblib pickle all exceptions in the process, and tblib loses attributes such as
    `SystemExit.code`.
    """
    return _find_errors(len(copyreg.dispatch_table))


@functools.lru_cache(1)
def _find_errors(_table_size: int) -> Reducers:
    """Return the reducers of `tblib_reducers`. The argument is only the cache key."""
    registered = [kind for kind, reduce in copyreg.dispatch_table.items() if reduce.__module__ == _TBLIB]
    return {kind: reduce_error for kind in registered if issubclass(kind, BaseException)}


class Unsent:
    """Stands for a part of an exception that could not be sent from a worker, and prints as that part did."""

    def __init__(self, text: str, representation: str) -> None:
        self._text = text
        self._representation = representation

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return self._representation


class _ErrorDumper:
    """Pickles an exception, with the exceptions inside it and their causes."""

    def __init__(self, reducers: Reducers) -> None:
        self._dumps = functools.partial(_dumps, reducers=CLUSTER_REDUCERS | reducers)
        # Causes are pickled separately, so that a cause that cannot be unpickled is the only loss.
        self._causes: dict[int, _Pickles | None] = {}
        self._depth = 0
        # Whether a class has inherited its reducer, which may therefore call the constructor wrongly.
        self._doubts_reducer = False
        # The values that were tried alone, by their `id`: each value, and what is sent in its place.
        self._tried: dict[int, tuple[object, object]] = {}

    def dump(self, error: BaseException) -> _Pickles:
        pickles: _Pickles = []

        def add(sent: Callable[[object], object]) -> None:
            # If each pickle of each cause held the next cause, a chain's size would grow exponentially.
            has_cause = not pickles or self._depth == 0
            pickles.append(self._dumps(error, functools.partial(self._reduce_parts, sent, has_cause)))

        with contextlib.suppress(Exception):
            pickles.append(self._dumps(error, self.reduce_whole))
        if not pickles or self._doubts_reducer:
            with contextlib.suppress(Exception):
                add(self._picklable)
        try:
            add(_plain)
        except Exception:
            if not pickles:
                raise
        return pickles

    def reduce_whole(self, error: BaseException) -> Reduced:
        reduce = _own_reducer(type(error))
        if reduce is None:
            return _reduce(error, lambda value: value, self._links(error))
        self._doubts_reducer |= _has_newer_constructor(type(error))
        reduced = reduce(error)
        if isinstance(reduced, str):
            return reduced
        create, arguments, *state = reduced
        # Many reducers change the message or forget the notes, so these are sent too.
        args = _ARGS.__get__(error)
        extras = (
            type(error).__qualname__,
            args if _is_plain(args) else None,
            _attributes_of(error).get("__notes__"),
        )
        return _create_by_reducer, (create, arguments, *extras, self._links(error)), *state

    def _reduce_parts(
        self, sent: Callable[[object], object], has_cause: bool, error: BaseException
    ) -> Reduced:
        return _reduce(error, sent, {"__cause__": self._dump_cause(error.__cause__)} if has_cause else {})

    def _picklable(self, value: object) -> object:
        """Return the value if it can be pickled, or else a stand-in."""
        if id(value) not in self._tried:
            self._tried[id(value)] = value, value  # the value may refer back to the exception
            try:
                self._dumps(value, functools.partial(self._reduce_parts, self._picklable, False))
            except Exception:  # noqa: BLE001 - whatever a user's __reduce__ raises
                texts = (_text(show, value) or type(value).__name__ for show in (str, repr))
                self._tried[id(value)] = value, Unsent(*(text[:_TEXT_MAX] for text in texts))
        return self._tried[id(value)][1]

    def _links(self, error: BaseException) -> dict[str, object]:
        """Return the pickled cause. If tblib is in use, also return the other attributes that it sends."""
        links: dict[str, object] = {"__cause__": self._dump_cause(error.__cause__)}
        if TracebackType in copyreg.dispatch_table:
            links["__context__"] = self._dump_cause(error.__context__)
            links["__traceback__"] = error.__traceback__
        return links

    def _dump_cause(self, cause: BaseException | None) -> _Pickles | None:
        if cause is not None and id(cause) not in self._causes and self._depth < _CAUSES_MAX:
            self._causes[id(cause)] = None  # the chain may be a cycle
            self._depth += 1
            with contextlib.suppress(Exception):
                self._causes[id(cause)] = self.dump(cause)
            self._depth -= 1
        return self._causes.get(id(cause))


class _ErrorPickler(ForkingPickler):
    """Pickles by name, as multiprocessing does, but reduces all exceptions with `reduce_error`."""

    def __init__(self, file: io.BytesIO, reduce_error: _Reduce, reducers: Reducers) -> None:
        self.reduce_error = reduce_error
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.dispatch_table = {**self.dispatch_table, **reducers}

    def reducer_override(self, thing: object) -> Any:
        return self.reduce_error(thing) if isinstance(thing, BaseException) else NotImplemented


def _dumps(thing: object, reduce: _Reduce, reducers: Reducers) -> bytes:
    """Pickle by name, or else by value."""
    file = io.BytesIO()
    try:
        _ErrorPickler(file, reduce, reducers).dump(thing)
    except Exception:
        # If this fails too, keep the first error, which is more informative.
        with contextlib.suppress(Exception):
            return _dumps_by_value(thing, reduce, reducers)
        raise
    return file.getvalue()


def _dumps_by_value(thing: object, reduce: _Reduce, reducers: Reducers) -> bytes:
    from coterie._serialization import by_value  # cloudpickle loads slowly

    def override(part: object) -> object:
        return reduce(part) if isinstance(part, BaseException) else None

    file = io.BytesIO()
    by_value.Pickler(file, WorkerNamespace(is_pool=True), None, _SHARING_REDUCERS | reducers, override).dump(
        thing
    )
    return file.getvalue()


def _own_reducer(kind: type[BaseException]) -> _Reduce | None:
    """Return the reducer with which a class says how to pickle it, or None if it has only Python's or tblib's."""
    registered = _SHARING_REDUCERS.get(kind) or copyreg.dispatch_table.get(kind)
    if registered is not None and getattr(registered, "__module__", None) != _TBLIB:
        return registered
    own = (vars(each) for each in kind.__mro__ if each.__module__ != "builtins")
    has_reducer = any("__reduce__" in names or "__reduce_ex__" in names for names in own)
    # An extension type may have state that only its constructor can set.
    if has_reducer or _native_base(kind).__module__ != "builtins":
        return lambda error: error.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return None


def _has_newer_constructor(kind: type[BaseException]) -> bool:
    """Return whether a class has replaced the constructor of the base class that has its reducer."""
    for each in kind.__mro__:
        if "__reduce__" in vars(each) or "__reduce_ex__" in vars(each):
            break
        if "__init__" in vars(each):
            return True
    return False


def _native_base(kind: Any) -> Any:
    """Return the compiled class that allocates the instances of a class."""
    while not isinstance(vars(kind).get("__new__"), BuiltinFunctionType):
        kind = kind.__base__
    return kind


@functools.lru_cache(128)
def _fields(kind: type) -> dict[str, Any]:
    """Return the descriptors of the attributes outside `__dict__`: slots, and fields such as `OSError.errno`."""
    fields = {}
    for each in reversed(kind.__mro__):
        fields.update(
            {name: field for name, field in vars(each).items() if type(field) is MemberDescriptorType}
        )
    if issubclass(kind, OSError):
        fields["characters_written"] = vars(OSError)["characters_written"]
    # A group's fields are set when it is created. The object that lacks an attribute can be anything, of any size.
    unwanted = (BaseExceptionGroup.message, BaseExceptionGroup.exceptions, AttributeError.obj)
    return {
        name: field
        for name, field in fields.items()
        if field not in unwanted and name not in ("__dict__", "__weakref__")
    }


def _reduce(error: BaseException, sent: Callable[[object], object], links: dict[str, object]) -> Reduced:
    """Reduce an exception to its class and its state. `sent` returns what is sent for each value."""
    fields = {}
    for name, field in _fields(cast("type", type(error))).items():
        with contextlib.suppress(AttributeError):  # an empty slot
            value = field.__get__(error)
            # An empty field of a built-in class reads as None, but `OSError` would print a filename of None.
            if value is not None or field.__objclass__.__module__ != "builtins":
                fields[name] = sent(value)
    args = tuple(map(sent, _ARGS.__get__(error)))
    attributes = {name: sent(value) for name, value in _attributes_of(error).items()}
    parts = [*(("args", value) for value in args), *fields.items(), *attributes.items()]
    lost = sorted({name for name, value in parts if type(value) is Unsent})
    message = _text(str, error) if lost else None
    members = (error.message, error.exceptions) if isinstance(error, BaseExceptionGroup) else ()
    # The state is set in a second step, because it may refer back to the exception.
    state = (args, fields, attributes, links, lost, message)
    return _create, (type(error), *members), state, None, None, _set_state


def _plain(value: object) -> object:
    """Return the value if any process can unpickle it, or else a stand-in."""
    text = f"<{type(value).__name__} that was not sent>"
    return value if _is_plain(value) else Unsent(text, text)


def _is_plain(value: Any) -> bool:
    """Return whether any process can unpickle the value. Only short, flat lists and tuples are examined."""
    is_short = type(value) in (list, tuple) and len(value) < 100
    return _PLAIN.issuperset(map(type, value)) if is_short else type(value) in _PLAIN


def _text(show: Callable[[object], str], value: object) -> str | None:
    try:
        return show(value)
    except Exception:  # noqa: BLE001 - whatever a user's __str__ raises
        return None


def _load(pickles: _Pickles) -> BaseException:
    """Return the exception in the first pickle that works, or raise the error of the first."""
    problems: list[Exception] = []
    for pickled in pickles:
        try:
            error = pickle.loads(pickled)
        except Exception as why:  # noqa: BLE001 - whatever a user's class raises
            problems.append(why)
            continue
        if isinstance(error, BaseException):
            if problems and pickled is pickles[-1]:
                add_note(error, f"The whole exception could not be unpickled: {problems[0]!r}")
            return error
        problems.append(TypeError(f"{error!r} is not an exception"))
    raise problems[0]


def _create(kind: type[BaseException], *members: object) -> Any:
    return _native_base(kind).__new__(kind, *members)


def _create_by_reducer(
    create: Callable[..., object],
    arguments: tuple[object, ...],
    name: str,
    args: tuple[object, ...] | None,
    notes: object,
    links: dict[str, Any],
) -> object:
    error = create(*arguments)
    # A reducer may turn the exception into something else on purpose.
    if isinstance(error, BaseException) and type(error).__qualname__ == name:
        if args is not None:
            _ARGS.__set__(error, args)
        if notes is not None:
            _attributes_of(error)["__notes__"] = notes
        _set_links(error, links)
    return error


def _set_state(error: BaseException, state: tuple[Any, ...]) -> None:
    args, fields, attributes, links, lost, message = state
    _ARGS.__set__(error, args)
    _attributes_of(error).update(attributes)
    if attributes and type(error).__setstate__ is not BaseException.__setstate__:
        with contextlib.suppress(Exception):  # the method of a class with slots expects another kind of state
            error.__setstate__(attributes)
    _set_links(error, links)
    descriptors = _fields(cast("type", type(error)))
    for name, value in fields.items():
        with contextlib.suppress(AttributeError, KeyError):  # an extension type's field may be read-only
            descriptors[name].__set__(error, value)
    if lost:
        add_note(error, f"These parts of the exception could not be sent from the worker: {', '.join(lost)}")
    if message is not None and _text(str, error) != message:
        _set_message(error, message)


def _set_links(error: BaseException, links: dict[str, Any]) -> None:
    for name, link in links.items():
        if link is not None:
            with contextlib.suppress(Exception):  # the class of a cause may exist only in the worker
                vars(BaseException)[name].__set__(error, link if name == "__traceback__" else _load(link))


def _set_message(error: BaseException, message: str) -> None:
    """Give an exception its message back, which it builds from a part that is lost."""
    kind = type(error)
    if kind.__str__ in (BaseException.__str__, KeyError.__str__):
        _ARGS.__set__(error, (Unsent(message, message),))
        return
    # Only a subclass can replace the class's own `__str__`.
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "__slots__": ()}
    with contextlib.suppress(Exception):  # a built-in or final class
        subclass = type(kind.__name__, (kind,), {**names, "__str__": lambda _: message})
        vars(object)["__class__"].__set__(error, subclass)
