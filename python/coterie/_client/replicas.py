"""The state of a shared object in one process, and the commands that change it. Without I/O, clock or threads."""

from __future__ import annotations

import copy
import functools
import hashlib
import inspect
import io
import json
import math
import operator
import pickle
import sys
from collections import Counter
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, ValuesView
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple, TypeVar

from coterie._client import plain
from coterie._client.arguments import applying, refused
from coterie.exceptions import ConfigError, StoppedError

_F = TypeVar("_F", bound=Callable[..., Any])

_BITWISE = ["and", "or", "xor", "lshift", "rshift"]
_ARITHMETIC = ["add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul", *_BITWISE]
_CONTAINER = ["getitem", "len", "contains", "iter", "reversed"]
_COMPARISONS = ["eq", "ne", "lt", "le", "gt", "ge"]
# Operators that change their left side.
_IN_PLACE = {"__setitem__", "__delitem__", *(f"__i{name}__" for name in _ARITHMETIC)}
#: The operators that a shared object has if its class has them.
OPERATORS: Final = [
    *(f"__{name}__" for name in (*_CONTAINER, *_COMPARISONS, "bool", "int", "call")),
    *(f"__{side}{name}__" for name in _ARITHMETIC for side in ("", "r")),
    *sorted(_IN_PLACE),
]

# Values that nobody can change, so that they need no copy.
_IMMUTABLE = frozenset({bool, bytes, complex, float, int, str, type(None), type(NotImplemented)})

# The methods of built-in containers that go through their argument in its order.
_ITERATING = frozenset({"extend", "extendleft", "update", "subtract", "__iadd__", "__ior__"})

#: The number of commands between two snapshots, at least. A large state is saved more rarely: when the commands
#: since the last snapshot are about as large as the state itself.
COMMANDS_MIN = 256
_BYTES_PER_COMMAND = 256


@functools.cache
def class_attribute(kind: type, name: str) -> Any:
    """Return what a class defines under this name; None if it defines nothing that `object` does not have."""
    # Every class has a method that reads attributes.
    default = object.__getattribute__ if name == "__getattribute__" else None
    return next((vars(base)[name] for base in kind.__mro__[:-1] if name in vars(base)), default)


_READS = {
    method
    for kind, names in {
        dict: "copy get items keys values",
        list: "copy count index",
        set: "copy difference intersection isdisjoint issubset issuperset symmetric_difference union",
        Counter: "copy elements most_common total __missing__",
    }.items()
    for name in {*names.split(), *OPERATORS} - _IN_PLACE
    if (method := class_attribute(kind, name)) is not None
}


def reads(method: _F) -> _F:
    """Mark a method of a class as one that changes nothing, for `Client.object`.

    Each process answers such a call from its own copy of the object, without asking the cluster. All other
    methods count as changes.

    Examples
    --------
    >>> import coterie
    >>> from coterie.client import reads
    >>> class Bank:
    ...     def __init__(self):
    ...         self.accounts = {"ann": 10, "bob": 0}
    ...
    ...     def pay(self, payer, payee, amount):
    ...         if self.accounts[payer] < amount:
    ...             raise ValueError(f"{payer} has only {self.accounts[payer]}")
    ...         self.accounts[payer] -= amount
    ...         self.accounts[payee] += amount
    ...
    ...     @reads
    ...     def balance(self, name):
    ...         return self.accounts[name]
    >>> with coterie.connect("memory:") as client:
    ...     bank = client.object("bank", Bank)
    ...     bank.pay("ann", "bob", 3)
    ...     print(bank.balance("bob"))
    3
    """
    method._coterie_reads = True  # type: ignore[attr-defined]
    return method


@functools.cache
def is_read(kind: type, name: str) -> bool:
    """Return whether looking up this name, and calling what is there, changes nothing.

    That holds for attributes of instances, constants of the class, reading methods of built-in classes, and what
    `reads` has marked. Everything else counts as a change.
    """
    found = class_attribute(kind, name)
    if name == "__getitem__" and class_attribute(kind, "__missing__") is not None:
        return found in _READS and is_read(kind, "__missing__")  # a defaultdict adds the missing key
    # What is no descriptor runs no code when it is looked up, and a slot is only an attribute.
    if not hasattr(found, "__get__") or isinstance(found, MemberDescriptorType):
        return True
    return hasattr(getattr(found, "fget", found), "_coterie_reads") or found in _READS


@functools.cache
def _check_method(kind: type, name: str) -> None:
    found = class_attribute(kind, name)
    if found is None:
        raise AttributeError(f"{kind.__name__!r} object has no method {name!r}")
    if inspect.iscoroutinefunction(found):
        raise ConfigError(
            f"{name} is a coroutine function; the methods of a shared object must not wait for anything"
        )


def _iterates(kind: type, name: str, first: Any) -> bool:
    """Return whether a call is one of a built-in method whose effect depends on the order of its last argument."""
    if issubclass(kind, set) or not (name in _ITERATING or (name == "__setitem__" and type(first) is slice)):
        return False
    # A method of the user's own may want a set, and gets it unchanged.
    home = next(base for base in kind.__mro__ if name in vars(base)).__module__
    return home in ("array", "builtins", "collections", "collections.abc")


def _pop(elements: set[Any], home: str) -> Any:
    """Remove and return the same element in all processes. That of `set.pop` depends on hashes and on the set's past."""
    least = min(set.__iter__(elements), key=functools.partial(_rank, home))
    set.remove(elements, least)
    return least


def _rank(home: str, value: Any) -> tuple[str, Any]:
    """Return a key by which values of any types have the same order in all processes."""
    kind = type(value)
    # The type's name comes first, so that values of different types are never compared. NaN has no order.
    if kind in (str, int, bytes) or (kind is float and not math.isnan(value)):
        return kind.__name__, value
    if kind is tuple:
        return "tuple", [_rank(home, each) for each in value]
    if digest := digest_of(value, home):
        return "", digest
    raise ConfigError(
        "pop cannot choose the same element in all processes, because an element contains itself: use remove"
    )


#: Stands for the whole state where a method returns it.
WHOLE: Final = object()


def packed(commands: Iterable[bytes]) -> bytes:
    """Return several commands as one value."""
    return b"".join(len(command).to_bytes(4) + command for command in commands)


def unpacked(batch: bytes) -> Iterator[bytes]:
    """Return the commands in a value."""
    at = 0
    while at < len(batch):
        end = at + 4 + int.from_bytes(batch[at : at + 4])
        yield batch[at + 4 : end]
        at = end


class Outcome(NamedTuple):
    """What a command has returned or raised."""

    value: Any
    error: BaseException | None


class Snapshot(NamedTuple):
    """The state of an object after all commands up to a revision. The cluster keeps the state in parts."""

    revision: int
    #: The number of commands that were applied to the object since it was created.
    commands: int
    #: The number of commands until the next snapshot.
    interval: int
    digest: str
    folder: str = ""
    parts: int = 0

    @classmethod
    def of(cls, header: bytes) -> Snapshot:
        """Return the snapshot that a stored header describes."""
        return cls(**json.loads(header))

    def header(self) -> str:
        """Return the header as it is stored."""
        return json.dumps(self._asdict())


class Replica:
    """The copy of a shared object in one process."""

    def __init__(self, name: str, factory: Callable[[], Any], codec: str = "pickle") -> None:
        if codec not in _CODECS:
            raise refused("codec", codec, " or ".join(map(repr, _CODECS)))
        if not callable(factory) or inspect.iscoroutinefunction(factory):
            raise refused(
                "factory", factory, "a class, or a function that returns the object as it is at first"
            )
        self.name, self.state = name, factory()
        self._codec, (self._dumps, self._loads) = codec, _CODECS[codec]
        self.kind: Any = type(self.state)
        if self.kind in (*_IMMUTABLE, tuple, frozenset):
            raise ConfigError(
                f"{name!r} would be of the type {self.kind.__name__}, which cannot change: share a dict or a class of your own"
            )
        self.commands, self.interval = 0, COMMANDS_MIN
        self._digests: dict[int, str] = {}
        # The methods that were called since the last snapshot, each with the latest revision.
        self._called: dict[str, int] = {}
        # An object that cannot be stored is refused here, and not at the first snapshot.
        if digest_of(self._loads(self.saved(), self.kind)) != digest_of(self.state):
            raise ConfigError(
                f"a {self.kind.__name__} cannot be shared with codec={codec!r}, which does not store all of it"
            )

    def kind_name(self) -> str:
        """Return what all processes have to agree on: the codec and, for built-in classes, the class."""
        # The name of a user's class is left out, so it need not be the same in all programs.
        is_own = self.kind.__module__ not in ("builtins", "collections")
        return f"{'object' if is_own else self.kind.__name__} with codec={self._codec!r}"

    def check_kind(self, name: str) -> None:
        """Raise `ConfigError` if other processes share another kind of object under this name."""
        if name != self.kind_name():
            raise ConfigError(
                f"{self.name!r} is shared as another kind of object: a {name}, and not a {self.kind_name()}"
            )

    def command(self, method: str, args: tuple[Any, ...], named: dict[str, Any]) -> bytes:
        """Return a call of a method as bytes."""
        _check_method(self.kind, method)
        if args and isinstance(args[-1], (set, frozenset)) and _iterates(self.kind, method, args[0]):
            args = (*args[:-1], list(args[-1]))  # a set has another order in each process
        try:
            return self._dumps((method, args, named), self.kind)
        except Exception as error:
            raise ConfigError(
                f"the arguments of {method} cannot be sent to other processes: {error}"
            ) from error

    def apply(self, revision: int, batch: bytes, *, is_ours: bool) -> list[Outcome]:
        """Apply commands that take effect in one revision, and return their outcomes if this process needs them.

        All processes apply the same commands in the same order.
        """
        before, outcomes = self.commands // self.interval, []
        for command in unpacked(batch):
            outcome = self._apply(revision, command)
            if is_ours:
                outcomes.append(self._outside(outcome))
        # Every process computes the digest, and not only the one that saves the state: `adopt` compares them.
        if self.commands // self.interval > before:
            self._digests[revision] = digest_of(self.state, self.kind.__module__)
        return outcomes

    def _apply(self, revision: int, command: bytes) -> Outcome:
        try:
            # Skipping a command would let this copy differ from all others, so a failure here stops it.
            method, args, named = self._loads(command, self.kind)
        except Exception as error:
            raise StoppedError(
                f"{self.name!r} has changed in a way that this process cannot follow, because it cannot read the arguments: {error}"
            ) from error
        if class_attribute(self.kind, method) is None:
            raise StoppedError(
                f"{self.name!r} has changed in a way that this process cannot follow: its {self.kind.__name__} has no method {method!r}; run the same version of the class everywhere"
            )
        self._called[method] = revision
        self.commands += 1
        # While the name is set, this thread's requests to the cluster are refused.
        applying.name = f"{self.name!r}.{method}"
        try:
            value = self._call(method, args, named)
            # The body of a generator runs only when somebody iterates over it, and that must happen everywhere.
            return Outcome(iter(list(value)) if isinstance(value, Iterator) else value, None)
        except BaseException as error:  # noqa: BLE001 - the same in all processes, and raised in the one that has called
            return Outcome(None, error)
        finally:
            applying.name = ""

    def _outside(self, outcome: Outcome) -> Outcome:
        if type(outcome.value) in _IMMUTABLE:
            return outcome
        try:
            return Outcome(self.outside(outcome.value), outcome.error)
        except BaseException as error:  # noqa: BLE001 - it concerns only the caller
            return Outcome(None, error)

    def is_at_snapshot(self, revision: int) -> bool:
        """Return whether the state after this revision is to be saved. All processes agree on that."""
        return revision in self._digests

    def snapshot(self, revision: int) -> tuple[Snapshot, bytes]:
        """Return the present state as bytes, and its description."""
        data = self.saved()
        interval = max(COMMANDS_MIN, len(data) // _BYTES_PER_COMMAND)
        return Snapshot(revision, self.commands, interval, self._digests[revision]), data

    def adopt(self, snapshot: Snapshot) -> None:
        """Note that some process has saved a state, and compare that state with the one here at that moment.

        Raises
        ------
        StoppedError
            If they differ, so that some command does not do the same in all processes.
        """
        # A process that has joined after that revision has no digest for it, and so nothing to compare.
        digest, called = self._digests.get(snapshot.revision, snapshot.digest), sorted(self._called)
        if digest != snapshot.digest:
            raise StoppedError(
                f"{self.name!r} differs between processes, because a method (or what creates the object) does not do the same in all of them: {' or '.join(called)}; it must not use the time, random numbers, files or other things of one process: pass them as arguments"
            )
        # All processes take the interval from the header, at the same revision, so they agree on the next
        # snapshot.
        self.interval = snapshot.interval
        saved = snapshot.revision
        self._digests = {revision: digest for revision, digest in self._digests.items() if revision > saved}
        self._called = {method: latest for method, latest in self._called.items() if latest > saved}

    def saved(self) -> bytes:
        """Return the present state as bytes."""
        try:
            return self._dumps(self.state, self.kind)
        except Exception as error:
            raise ConfigError(
                f"a {self.kind.__name__} cannot be shared, because it cannot be stored: {error}"
            ) from error

    def restore(self, snapshot: Snapshot, data: bytes) -> None:
        """Replace the state with that of a snapshot."""
        try:
            self.state = self._loads(data, self.kind)
        except Exception as error:
            raise StoppedError(f"the stored state of {self.name!r} cannot be read here: {error}") from error
        self.commands, self.interval = snapshot.commands, snapshot.interval
        self._digests, self._called = {}, {}

    def read(self, name: str, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Return what a method returns that changes nothing, or the value of an attribute."""
        return self.outside(self._call(name, args, named))

    def _call(self, name: str, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        is_set_pop = name == "pop" and class_attribute(self.kind, name) is set.pop
        if is_set_pop and self.state and not (args or named):
            return _pop(self.state, self.kind.__module__)
        found = getattr(self.state, name)
        return found(*args, **named) if callable(found) and class_attribute(self.kind, name) else found

    def outside(self, value: Any) -> Any:
        """Return a copy of a part of the state, so that a caller cannot change the state through it.

        Returns `WHOLE` instead of the whole state, for which the caller has a shared object.
        """
        if type(value) in _IMMUTABLE:
            return value
        if value is self.state:
            return WHOLE
        if isinstance(value, Iterator):
            # An iterator would read the state later, while other commands change it.
            return iter(copy.deepcopy(list(value)))
        if isinstance(value, (KeysView, ItemsView, ValuesView)):
            return _view_of(value)
        return copy.deepcopy(value)


def _view_of(view: KeysView[Any] | ItemsView[Any, Any] | ValuesView[Any]) -> Any:
    """Return the same view of a copy."""
    # The views of a dict cannot be copied, and a list would lack their set operations.
    parts = copy.deepcopy(list(view))
    if isinstance(view, KeysView):
        return dict.fromkeys(parts).keys()
    return dict(parts).items() if isinstance(view, ItemsView) else dict(enumerate(parts)).values()


class _Pickler(pickle.Pickler):
    """Leaves out the module of the object's class, which may be `__main__` in one process and not in others."""

    def __init__(self, stream: io.BytesIO, kind: type) -> None:
        super().__init__(stream, 4)
        self._kind = kind

    def persistent_id(self, value: Any) -> Any:
        if not isinstance(value, type) or value.__module__ != self._kind.__module__:
            return None
        return "" if value is self._kind else value.__qualname__


class _Unpickler(pickle.Unpickler):
    def __init__(self, stream: io.BytesIO, kind: type) -> None:
        super().__init__(stream)
        self._kind = kind

    def persistent_load(self, name: str) -> Any:
        return operator.attrgetter(name)(sys.modules[self._kind.__module__]) if name else self._kind


# What a digest does not take as it is pickled.
_SPECIAL: Final = (type, set, frozenset)


class _DigestPickler(pickle.Pickler):
    """Writes equal bytes for equal objects: without references between parts, and without the order of sets."""

    def __init__(self, stream: io.BytesIO, home: str | None) -> None:
        super().__init__(stream, 4)
        # Fast mode turns off the memo, with which the bytes would depend on which equal parts are the same
        # object.
        self.fast, self._home = True, home

    def persistent_id(self, value: Any) -> Any:
        if not isinstance(value, _SPECIAL):
            return None
        if isinstance(value, type):
            name = value.__qualname__
            return name if value.__module__ == self._home else (value.__module__, name)
        # Digests can always be sorted, unlike the elements themselves.
        kind, elements = type(value), sorted(digest_of(each, self._home) for each in value)
        return (
            (kind.__name__, elements) if kind in (set, frozenset) else (kind, elements, value.__getstate__())
        )


def dumps(value: Any, kind: type) -> bytes:
    """Return a value as bytes, for processes that have a class like `kind`."""
    if type(value) is tuple and _IMMUTABLE.issuperset(map(type, (*value[1], *value[2].values()))):
        return pickle.dumps(value)  # a call with plain arguments: the same, and much faster
    stream = io.BytesIO()
    _Pickler(stream, kind).dump(value)
    return stream.getvalue()


def loads(data: bytes, kind: type) -> Any:
    """Return the value for its bytes, which a client of the same cluster has written."""
    try:
        return pickle.loads(data)  # noqa: S301 - as above
    except pickle.UnpicklingError:  # it refers to a class of the module of `kind`
        return _Unpickler(io.BytesIO(data), kind).load()


_CODECS: dict[str, tuple[Callable[[Any, type], bytes], Callable[[bytes, type], Any]]] = {
    "pickle": (dumps, loads),
    "json": (plain.dumps, plain.loads),
}


def digest_of(value: Any, home: str | None = None) -> str:
    """Return a digest that is equal for equal objects in all processes.

    It is empty for an object that contains itself or cannot be pickled.

    `home` is the name of a module that may be `__main__` in one process and not in others.
    """
    stream = io.BytesIO()
    try:
        _DigestPickler(stream, home).dump(value)
    except BaseException:  # noqa: BLE001 - pickling raises exceptions of many types
        return ""
    return hashlib.blake2b(stream.getbuffer(), digest_size=16).hexdigest()


def _comparing(compare: Callable[[Any, Any], Any]) -> Any:
    return reads(lambda tally, other: compare(tally.value, other))


class Tally:
    """The number that `Client.counter` shares."""

    __eq__, __lt__, __le__, __gt__, __ge__ = map(
        _comparing, (operator.eq, operator.lt, operator.le, operator.gt, operator.ge)
    )

    def __init__(self) -> None:
        self.value = 0

    def add(self, number: int = 1) -> int:
        """Add a number, and return the sum."""
        self.value += operator.index(number)
        return self.value

    @reads
    def __bool__(self) -> bool:
        return self.value != 0

    @reads
    def __int__(self) -> int:
        return self.value

    def __repr__(self) -> str:
        return str(self.value)
