"""How the state of a shared object and its calls become bytes, and are read again."""

from __future__ import annotations

import contextlib
import json
import operator
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from coterie._cluster.recipes.counters import Tally
from coterie._cluster.recipes.objects import plain
from coterie._cluster.recipes.objects.definitions import Definition
from coterie._cluster.recipes.objects.errors import DEPLOY, REPLAY_IT, CannotFollowError, log
from coterie._cluster.recipes.objects.methods import (
    Arguments,
    Keywords,
    check_method,
    compared_arguments,
    portable_arguments,
)
from coterie._cluster.recipes.pickling import pickles
from coterie._cluster.recipes.pickling.deep_copies import copy_of
from coterie._cluster.recipes.pickling.shapes import Shape, ShapeError, Unconverted
from coterie._cluster.recipes.pickling.state_pickles import StatePickler, pickle_state
from coterie.exceptions import ConfigError

#: The name of a method, and its arguments.
MethodCall = tuple[str, Arguments, Keywords]

CODECS: dict[str, tuple[Callable[[object, type], bytes], Callable[[bytes, type], Any]]] = {
    "pickle": (pickles.dumps, pickles.loads),
    "json": (plain.dumps, plain.loads),
}

# A no-op call that works for every class, and that earlier releases can apply too.
_NO_CHANGE: Final[MethodCall] = "__getattribute__", ("__class__",), {}


class EncodedState(NamedTuple):
    """The bytes of a state, and their pickler; None for JSON."""

    data: bytes
    pickler: StatePickler | None


class Codec:
    """Encodes the values of one shared object."""

    def __init__(self, name: str, kind: type) -> None:
        self.name = name
        self.kind = kind
        self.dumps, self.loads = CODECS[name]
        if kind is Tally:
            self.loads = pickles.loads_number
        #: Whether the state may contain values that this process cannot read.
        self.is_partial = False
        #: The classes that the state has had so far.
        self.classes = {kind}
        self._sorts_sets = False

    def kind_name(self, *, has_state: bool = False) -> str:
        """Return the settings on which all processes must agree: the codec and, for built-in classes, the class."""
        # The name of a user's class is left out, so it need not be the same in all programs.
        is_own = self.kind.__module__ not in ("builtins", "collections")
        name = f"{'object' if is_own else self.kind.__name__} with codec={self.name!r}"
        # Earlier releases cannot read a stored state. They stop at another name, and show it in their error.
        return f"{name} that needs Coterie 0.11 or later" if has_state else name

    def saved(self, state: object, *, for_patches: bool = False) -> bytes:
        """Return a state as bytes."""
        if for_patches:
            return self.encode_state(state).data
        with self._refusing_failures():
            return self.dumps(state, self.kind)

    def encode_state(self, state: object) -> EncodedState:
        """Return a state in the form that suits patches."""
        with self._refusing_failures():
            if self.name == "json":
                return EncodedState(plain.dumps_state(state, self.kind), None)
            pickler = pickle_state(state, self.kind, sorts_sets=self._sorts_sets)
        self._sorts_sets = pickler.sorts_sets
        self.classes |= pickler.classes
        return EncodedState(pickler.data, pickler)

    @contextlib.contextmanager
    def _refusing_failures(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            remedy = ". Use another value, or leave it out in __getstate__" if self.name == "pickle" else ""
            raise self.refusal(f"it cannot be stored: {error}{remedy}") from error

    def refusal(self, reason: str) -> ConfigError:
        """Return the error for a state that must not be stored."""
        return ConfigError(f"a {self.kind.__name__} cannot be shared, because {reason}")

    def checked(self, data: bytes) -> object:
        """Load the result of `saved`. An unreadable state must not be stored."""
        try:
            return self._load(data, None, self.classes)
        except Exception as error:
            remedy = "Make pickle.loads(pickle.dumps(value)) work for that value, as with __reduce__, or leave it out in __getstate__"
            raise self.refusal(f"it cannot be read again: {error}. {remedy}") from error

    def _load(self, data: bytes, unconverted: Unconverted | None, classes: set[type] | None) -> Any:
        if self.loads is pickles.loads:
            return pickles.loads(data, self.kind, unconverted, classes)
        return self.loads(data, self.kind)

    def load(self, data: bytes, unconverted: Unconverted | None = None, *, is_call: bool) -> Any:
        """Read a stored state or call. `unconverted` is given if an earlier version has stored it."""
        try:
            return self._load(data, unconverted, None if is_call else self.classes)
        except Exception as error:
            # A dict never inspects its values. If one value cannot be unpickled, the other entries can still be used.
            if self.kind is not dict or self.name != "pickle":
                raise
            value = pickles.loads_partly(data, self.kind, unconverted, error)
            if is_call and value[0] in ("__setitem__", "setdefault"):
                hash(value[1][0])
            elif is_call and (value[0] not in ("update", "__ior__") or {*map(type, value[1])} - {dict}):
                raise
            self.is_partial = True
            return value


class CallCodec:
    """Encodes calls, and checks that a call would have the same effect here as it had for its caller."""

    def __init__(self, definition: Definition, codec: Codec) -> None:
        self._definition = definition
        self._kind = definition.kind
        self._codec = codec
        #: Whether calls are applied on a best-effort basis even if they came from different code, as during a replay.
        self.is_forced = False
        # The latest command of this process with its loaded call, until that is applied.
        self._loaded: dict[bytes, MethodCall] = {}

    def encode(self, method: str, args: Arguments, named: Keywords) -> bytes:
        """Return a call of a method as bytes."""
        check_method(self._kind, method)
        args = portable_arguments(self._kind, method, args)
        if self._kind is Tally and method == "add":
            args = tuple(map(operator.index, args))
            named = {key: operator.index(each) for key, each in named.items()}
        try:
            command = self._codec.dumps((method, args, named), self._kind)
            call = self._codec.loads(command, self._kind)  # some values can be pickled, but not unpickled
        except Exception as error:
            raise ConfigError(
                f"the arguments of {method} cannot be sent to other processes: {error}"
            ) from error
        if not self._definition.stores_state:
            self._loaded = {command: call}
        return command

    def with_sorted_shapes(self, command: bytes, state: Any) -> bytes:
        """Add the shapes of the list's elements to a `sort` call. It compares the elements, not its arguments."""
        if self._codec.name != "pickle":
            return command
        return pickles.with_shapes(command, pickles.shapes_of(state, list))

    def check_readable(self, command: bytes, state: Any) -> None:
        """Raise `StoppedError` if a call of this process needs a value that it cannot read."""
        call = self._codec.loads(command, self._kind)
        method, args, _ = call
        if method == "popitem":
            copy_of(next(reversed(state.values()), None))
        elif method in ("pop", "setdefault") and args:
            copy_of(state.get(args[0]))
        if self._compared_shapes(command, call, state):
            # Check that the whole state is readable. A process with different code may need a snapshot from this one.
            copy_of(state)

    def decode(self, command: bytes, unconverted: Unconverted | None = None) -> MethodCall:
        """Return the call in a command, or raise `CannotFollowError`."""
        try:
            call = self._loaded.pop(command, None) if unconverted is None else None
            method, args, named = call or self._codec.load(command, unconverted, is_call=True)
            check_method(self._kind, method)
        except Exception as error:
            # Stop following, because skipping the command would make this copy differ from all others.
            is_misfit = isinstance(error, ShapeError)
            if is_misfit or not self.is_forced:
                reason = f"this process cannot read or run one of its calls ({error})"
                raise CannotFollowError(reason, DEPLOY if is_misfit else REPLAY_IT) from error
            log.warning("replay=True skips a call of %r: %s", self._definition.name, error)
            return _NO_CHANGE
        return method, args, named

    def check_fields(self, command: bytes, call: MethodCall, state: object, remedy: str = REPLAY_IT) -> bool:
        """Return whether a call may compare fields. Raise `CannotFollowError` if the caller's fields differ."""
        if not (shapes := self._compared_shapes(command, call, state)):
            return False
        method, _, _ = call
        stored = {} if self.is_forced else json.loads(pickles.shapes_in(command))
        for name in shapes.keys() & stored.keys():
            if shapes[name][1:] != stored[name][1:]:
                reason = f"{method} was called with other fields in {name or self._kind.__name__}, so other values may be equal here"
                raise CannotFollowError(reason, remedy)
        return True

    def _compared_shapes(self, command: bytes, call: MethodCall, state: Any) -> dict[str, Shape]:
        """Return this process's shapes of the classes whose instances a call may compare by their fields."""
        if self._codec.name != "pickle" or not pickles.shapes_in(command):
            return {}
        method, args, named = call
        if self._kind is list and method == "sort":
            # Include enums, because their sort order may depend on their numeric values.
            return pickles.shapes_of(state, list)
        every = [*args, *named.values()]
        values = compared_arguments(self._kind, method, args) if self._definition.is_built_in else every
        shapes = pickles.shapes_of(values, self._kind)
        return {name: shape for name, shape in shapes.items() if shape[0] != "enum"}
