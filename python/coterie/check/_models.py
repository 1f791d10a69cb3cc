"""Sequential models: how an object behaves if its operations run one after another."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

from coterie.exceptions import ConfigError

__all__ = [
    "REFUSED",
    "UNHEARD",
    "CasRegister",
    "Counter",
    "KeyValue",
    "Lock",
    "Model",
    "MultiRegister",
    "Queue",
    "Register",
    "Set",
    "SharedList",
]


class _Constant:
    """A constant that equals only itself, also after pickling."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __repr__(self) -> str:
        return f"check.{self._name}"

    def __reduce__(self) -> str:
        # If `__reduce__` returns a string, pickle takes it as the name of a global in this module.
        return self._name


REFUSED: Final = _Constant("REFUSED")
"""The value that :meth:`Model.step` returns if an operation cannot have its result in the given state."""
UNHEARD: Final = _Constant("UNHEARD")
"""The result that :meth:`Model.step` gets for an operation whose outcome is unknown. Any result is possible."""


class BuiltInModel:
    """A model that is implemented in Rust."""


@dataclass(frozen=True)
class Register(BuiltInModel):
    """A register: ``read`` returns the value of the last ``write``.

    The operations may also be named ``get``, and ``put`` or ``set``.

    Parameters
    ----------
    initial : object, optional
        The initial value.

    Examples
    --------
    >>> from coterie import check
    >>> stale = [
    ...     check.Operation("c1", "write", 1, start=0, end=1),
    ...     check.Operation("c2", "read", result=0, start=2, end=3),
    ... ]
    >>> check.linearizable(stale, check.Register(initial=0)).outcome
    'violation'
    """

    initial: Any = None


@dataclass(frozen=True)
class CasRegister(BuiltInModel):
    """A register with ``cas`` (compare and swap): its value is ``(expected, new)``, its result True or False.

    Parameters
    ----------
    initial : object, optional
        The initial value.

    Examples
    --------
    >>> from coterie import check
    >>> twice = [
    ...     check.Operation("c1", "cas", (None, "c1"), True, start=0, end=3),
    ...     check.Operation("c2", "cas", (None, "c2"), True, start=1, end=2),
    ... ]
    >>> check.linearizable(twice, "cas-register").outcome
    'violation'
    """

    initial: Any = None


@dataclass(frozen=True)
class KeyValue(BuiltInModel):
    """A key-value store with ``get``, ``put``, ``delete``, ``cas`` and ``append`` on an operation's ``key``.

    A ``get`` of a key that was never set returns `initial`; after a ``delete`` it returns None. An ``append``
    extends a str, bytes or a list; its result may be the new length. The results of ``put`` and ``delete``
    are ignored.

    Parameters
    ----------
    initial : object, optional
        The initial value of each key.

    Examples
    --------
    >>> from coterie import check
    >>> history = [
    ...     check.Operation("c1", "put", "x", start=0, end=1, key="a"),
    ...     check.Operation("c1", "append", "y", start=2, end=3, key="a"),
    ...     check.Operation("c2", "get", result="xy", start=4, end=5, key="a"),
    ...     check.Operation("c2", "get", result=None, start=6, end=7, key="b"),
    ... ]
    >>> check.linearizable(history, "key-value").is_linearizable
    True
    """

    initial: Any = None


@dataclass(frozen=True)
class Queue(BuiltInModel):
    """A FIFO queue: ``enqueue``, and ``dequeue``, whose result is None if the queue was empty.

    Examples
    --------
    >>> from coterie import check
    >>> overtaken = [
    ...     check.Operation("c1", "enqueue", "a", start=0, end=1),
    ...     check.Operation("c1", "enqueue", "b", start=2, end=3),
    ...     check.Operation("c2", "dequeue", result="b", start=4, end=5),
    ... ]
    >>> check.linearizable(overtaken, "queue").outcome
    'violation'
    """


@dataclass(frozen=True)
class Lock(BuiltInModel):
    """A lock with fencing tokens: ``acquire``, whose result is the token, and ``release``.

    One process holds the lock at a time, and each token is greater than all earlier tokens. For locks without
    tokens, the result of ``acquire`` is True or None. A refused ``acquire`` has the result False, and so has
    a ``release`` by a process that did not hold the lock.

    Parameters
    ----------
    expires : bool, default False
        Whether a holder may lose the lock without releasing it, as with leases. Then only the tokens are
        checked.

    Examples
    --------
    >>> from coterie import check
    >>> both = [
    ...     check.Operation("c1", "acquire", result=7, start=0, end=1),
    ...     check.Operation("c2", "acquire", result=8, start=2, end=3),
    ... ]
    >>> check.linearizable(both, "lock").outcome
    'violation'
    >>> check.linearizable(both, check.Lock(expires=True)).outcome
    'linearizable'
    """

    expires: bool = False


@dataclass(frozen=True)
class Counter(BuiltInModel):
    """A counter: ``add``, ``increment`` and ``decrement``, by 1 if no value is given, and ``read``.

    The result of an ``add`` may be the new value. A result of None is not checked.

    Parameters
    ----------
    initial : int, default 0
        The initial value.

    Examples
    --------
    >>> from coterie import check
    >>> lost = [
    ...     check.Operation("c1", "add", 1, start=0, end=2),
    ...     check.Operation("c2", "add", 1, start=1, end=3),
    ...     check.Operation("c3", "read", result=1, start=4, end=5),
    ... ]
    >>> check.linearizable(lost, "counter").outcome
    'violation'
    """

    initial: int = 0


@dataclass(frozen=True)
class Set(BuiltInModel):
    """A set: ``add``, ``remove``, ``contains``, and ``read``, which returns all elements.

    The result of ``add`` or ``remove`` may say whether the set has changed. A result of None is not checked.

    Examples
    --------
    >>> from coterie import check
    >>> history = [
    ...     check.Operation("c1", "add", "x", start=0, end=1),
    ...     check.Operation("c2", "read", result=set(), start=2, end=3),
    ... ]
    >>> check.linearizable(history, "set").outcome
    'violation'
    """


@dataclass(frozen=True)
class SharedList(BuiltInModel):
    """A list: ``append``, which adds an item, and ``read``, which returns all items.

    The result of an ``append`` may be the new length. A result of None is not checked.

    Examples
    --------
    >>> from coterie import check
    >>> history = [
    ...     check.Operation("c1", "append", "x", start=0, end=2),
    ...     check.Operation("c2", "append", "y", start=1, end=3),
    ...     check.Operation("c3", "read", result=["y", "x"], start=4, end=5),
    ... ]
    >>> check.linearizable(history, "list").outcome
    'linearizable'
    """


@runtime_checkable
class Model(Protocol):
    """The interface of a model of your own: an initial state, and the effect of each operation on the state.

    Any object with these two methods is a model. States must be hashable, and states that behave alike must
    be equal. The checker computes each step only once, so `step` may be slow.

    Two optional attributes make the check faster. `reads` contains the names of the operations that never change the
    state. ``partition(operation)`` returns the key of the object that an operation uses. Define it only if operations
    on different objects are independent.

    Examples
    --------
    >>> from coterie import check
    >>> class Stack:
    ...     def initial(self):
    ...         return ()
    ...
    ...     def step(self, state, operation, value, result):
    ...         if operation == "push":
    ...             return (*state, value)
    ...         if state and result in (state[-1], check.UNHEARD):
    ...             return state[:-1]
    ...         return check.REFUSED
    >>> history = [
    ...     check.Operation("c1", "push", 1, start=0, end=1),
    ...     check.Operation("c1", "push", 2, start=2, end=3),
    ...     check.Operation("c2", "pop", result=1, start=4, end=5),
    ... ]
    >>> check.linearizable(history, Stack()).outcome
    'violation'
    """

    def initial(self) -> Hashable:
        """Return the state before the first operation."""
        ...

    def step(self, state: Any, operation: str, value: Any, result: Any) -> Any:
        """Return the state after an operation with this result.

        Parameters
        ----------
        state : hashable
            The state before the operation.
        operation : str
            The operation's name.
        value : object
            The operation's argument. Lists are passed as tuples, sets as frozensets.
        result : object
            The operation's result; :data:`UNHEARD` if it is unknown, so that any result is possible.

        Returns
        -------
        hashable
            The state after the operation; :data:`REFUSED` if it cannot have this result in this state.
        """
        ...


class Chosen(NamedTuple):
    """A model in the form that the Rust core takes."""

    kind: str
    settings: tuple[object, ...]
    name: str


class MultiRegister:
    """Several registers with atomic transactions: ``txn``, as Jepsen's multi-register tests record it.

    The value of a ``txn`` is a list of steps, ``("read", register, None)`` or ``("write", register, value)``,
    which take effect together, in this order. Its result is the same list with the values that were read.

    Parameters
    ----------
    initial : object, optional
        The initial value of each register.

    Examples
    --------
    >>> from coterie import check
    >>> history = [
    ...     check.Operation("c1", "txn", [("write", "x", 1), ("write", "y", 1)], start=0, end=3),
    ...     check.Operation(
    ...         "c2",
    ...         "txn",
    ...         [("read", "x", None), ("read", "y", None)],
    ...         [("read", "x", 1), ("read", "y", 0)],
    ...         start=1,
    ...         end=2,
    ...     ),
    ... ]
    >>> check.linearizable(history, check.MultiRegister(initial=0)).outcome
    'violation'
    """

    def __init__(self, initial: object = None) -> None:
        self._initial = initial

    def __repr__(self) -> str:
        return f"MultiRegister(initial={self._initial!r})"

    def initial(self) -> Hashable:
        """Return the empty set of written registers: all registers have the initial value."""
        return frozenset()

    def step(
        self, state: frozenset[tuple[Hashable, Hashable]], operation: str, value: Any, result: Any
    ) -> Any:
        """Return the written registers with their values, or :data:`REFUSED` if a read does not match."""
        if operation != "txn":
            raise ConfigError(f"a multi-register has no operation {operation!r}; it has txn")
        registers = dict(state)
        answers = value if result in (None, UNHEARD) else result
        for (kind, register, written), (_, _, seen) in zip(value, answers, strict=True):
            match kind.removeprefix(":"):
                case "read" | "r":
                    if result is None:
                        raise ConfigError(
                            f"the txn {value!r} has no result; record its steps with the values read"
                        )
                    if result is not UNHEARD and seen != registers.get(register, self._initial):
                        return REFUSED
                case "write" | "w":
                    registers[register] = written
                case other:
                    raise ConfigError(f"a step of a txn must be a read or a write, not {other!r}")
        return frozenset(registers.items())


_BY_NAME: Final[dict[str, type]] = {
    "register": Register,
    "cas-register": CasRegister,
    "key-value": KeyValue,
    "queue": Queue,
    "lock": Lock,
    "counter": Counter,
    "set": Set,
    "list": SharedList,
    "multi-register": MultiRegister,
}


# The operations whose result a model ignores unless it is a bool or a number.
_OPTIONAL_RESULTS: Final = {
    "lock": {"release"},
    "set": {"add", "insert", "remove", "discard"},
    "list": {"append"},
    "key-value": {"append"},
}


def check_results(kind: str, operations: Iterable[str], results: Iterable[object]) -> None:
    """Raise an error if a model would ignore a result because it is text, as `csv.DictReader` returns it."""
    if names := _OPTIONAL_RESULTS.get(kind):
        for number, (name, result) in enumerate(zip(operations, results, strict=True)):
            if name in names and isinstance(result, str) and re.fullmatch(r"(?i)true|false|\d+", result):
                raise ConfigError(
                    f"record {number}: the result {result!r} is text; convert it, or read the file with History.from_csv"
                )


def choose(model: object) -> Chosen:
    """Convert a model, or the name of a model, to the form that the Rust core takes."""
    if isinstance(model, str):
        if model not in _BY_NAME:
            raise ConfigError(f"there is no model {model!r}; the models are {', '.join(_BY_NAME)}")
        model = _BY_NAME[model]()
    if isinstance(model, BuiltInModel):
        if isinstance(model, Counter) and not isinstance(model.initial, int):
            raise ConfigError(f"initial is {model.initial!r}; the initial value of a counter must be an int")
        name = next(name for name, kind in _BY_NAME.items() if isinstance(model, kind))
        settings = (bool(model.expires),) if isinstance(model, Lock) else tuple(vars(model).values())
        return Chosen(name, settings, name)
    # Reject a class explicitly: it has the methods `initial` and `step` too, so it would pass for a model.
    if isinstance(model, type) or not isinstance(model, Model):
        hint = "; pass an instance instead of the class" if isinstance(model, type) else ""
        raise ConfigError(f"{model!r} is not a model: a model needs initial() and step(){hint}")
    reads = tuple(getattr(model, "reads", ()))
    if not all(isinstance(name, str) for name in reads):
        raise ConfigError("reads must contain the names of operations that change no state, such as {'read'}")
    return Chosen("python", (model, list(reads), REFUSED, UNHEARD), type(model).__name__)
