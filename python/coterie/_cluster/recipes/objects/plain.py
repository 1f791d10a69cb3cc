"""Lossless conversion of plain data to and from JSON. Tuples, sets, bytes and non-string keys keep their types.

Reading it runs no code, unlike pickle.
"""

from __future__ import annotations

import functools
import json
from collections import deque
from collections.abc import Container
from typing import Any

from coterie._base.tags import COLLECTIONS, Readers, untag

_AS_IT_IS = (type(None), bool, int, float, str)


def dumps(value: object, kind: type) -> bytes:
    """Return a value as JSON. It may contain plain data, and objects of the class `kind`."""
    return json.dumps(_Encoder(kind).encoded(value), separators=(",", ":")).encode()


def dumps_state(state: object, kind: type) -> bytes:
    """Do as `dumps` does, and let two references to one container stay that. Earlier releases cannot read the result."""
    (first := _Encoder(kind)).encoded(state)
    return json.dumps(_Encoder(kind, first.repeated).encoded(state), separators=(",", ":")).encode()


def loads(data: bytes, kind: type) -> object:
    """Return the value for its JSON."""
    shared: dict[int, object] = {}
    readers: Readers = {
        **COLLECTIONS,
        "bytes": bytes.fromhex,
        "dict": dict,
        "shared": lambda pair: shared.setdefault(*pair),
        "same": shared.__getitem__,
        "object": functools.partial(_create_instance, kind),
    }
    return json.loads(data, object_hook=functools.partial(untag, "$", readers))


class _Encoder:
    """Converts values to JSON's types. The containers with the ids `shared` are written once, and then referred to."""

    def __init__(self, kind: type, shared: Container[int] = ()) -> None:
        self._kind = kind
        self._shared = shared
        self._numbers: dict[int, int] = {}
        self._seen: set[int] = set()
        #: The ids of the mutable containers that have occurred more than once.
        self.repeated: set[int] = set()

    def encoded(self, value: object) -> object:
        # Only exact types are supported, because an instance of a subclass would be decoded as its base class.
        if value.__class__ in _AS_IT_IS:  # unlike `type`, this is the plain class of a read-only value
            return value
        if isinstance(value, list | dict | set):
            (self.repeated if id(value) in self._seen else self._seen).add(id(value))
        if id(value) not in self._shared:
            return self._contents(value)
        if id(value) in self._numbers:
            return {"$same": self._numbers[id(value)]}
        self._numbers[id(value)] = len(self._numbers)
        return {"$shared": [self._numbers[id(value)], self._contents(value)]}

    def _contents(self, value: Any) -> object:
        value_type = value.__class__
        if value_type is dict:
            return self._items(value)
        if value_type is bytes:
            return {"$bytes": value.hex()}
        if value_type in (list, tuple, set, frozenset):
            parts = [*map(self.encoded, value)]
            return parts if value_type is list else {f"${value_type.__name__}": parts}
        # Reject subclasses of the containers below, because `vars` does not include their elements.
        if value_type is self._kind and not isinstance(value, (list, set, deque, bytearray)):
            return {"$object": self._items(value if isinstance(value, dict) else vars(value))}
        raise TypeError(f"JSON cannot represent a {value_type.__name__}: convert it, or use codec='pickle'")

    def _items(self, items: dict[Any, Any]) -> object:
        # JSON would turn other keys into strings, and a key that starts with "$" could be mistaken for a type marker.
        if all(type(key) is str and key[:1] != "$" for key in items):
            return {key: self.encoded(each) for key, each in items.items()}
        return {"$dict": [[self.encoded(key), self.encoded(each)] for key, each in items.items()]}


def _create_instance(kind: type, attributes: dict[str, object]) -> object:
    instance = kind.__new__(kind)  # type: ignore[call-overload] # like pickle, this accepts any class
    (instance if isinstance(instance, dict) else vars(instance)).update(attributes)
    return instance
