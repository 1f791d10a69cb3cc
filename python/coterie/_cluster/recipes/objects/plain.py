"""Lossless conversion of plain data to and from JSON. Tuples, sets, bytes and non-string keys keep their types.

Reading it runs no code, unlike pickle.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable
from typing import Any

_AS_IT_IS = (type(None), bool, int, float, str)
# A value that JSON cannot represent becomes an object with a single key: a dollar sign and one of these names.
_MAKERS: dict[str, Callable[[Any], object]] = {
    "$tuple": tuple,
    "$set": set,
    "$frozenset": frozenset,
    "$bytes": bytes.fromhex,
    "$dict": dict,
}


def dumps(value: object, kind: type) -> bytes:
    """Return a value as JSON. It may contain plain data, and objects of the class `kind`."""
    return json.dumps(_encoded(value, kind), separators=(",", ":")).encode()


def loads(data: bytes, kind: type) -> object:
    """Return the value for its JSON."""
    return json.loads(data, object_hook=lambda members: _decoded(members, kind))


def _encoded(value: Any, kind: type) -> object:
    # Only exact types are supported, because an instance of a subclass would be decoded as its base class.
    value_type = value.__class__  # unlike `type`, this is the plain class of a read-only value
    if value_type in _AS_IT_IS:
        return value
    # JSON would turn non-string keys into strings, and a key that starts with "$" could be mistaken for a type marker.
    if value_type is dict and all(type(key) is str and key[:1] != "$" for key in value):
        return {key: _encoded(each, kind) for key, each in value.items()}
    if value_type is dict:
        return {"$dict": [[_encoded(key, kind), _encoded(each, kind)] for key, each in value.items()]}
    if value_type is bytes:
        return {"$bytes": value.hex()}
    if value_type in (list, tuple, set, frozenset):
        parts = [_encoded(each, kind) for each in value]
        return parts if value_type is list else {f"${value_type.__name__}": parts}
    # Reject subclasses of the containers below, because `vars` does not include their elements.
    if value_type is kind and not isinstance(value, (list, set, deque, bytearray)):
        return {"$object": _encoded(dict(value) if isinstance(value, dict) else vars(value), kind)}
    raise TypeError(f"JSON cannot represent a {value_type.__name__}: use codec='pickle'")


def _decoded(members: dict[str, Any], kind: type) -> object:
    name = next(iter(members)) if len(members) == 1 else ""
    if name in _MAKERS:
        return _MAKERS[name](members[name])
    if name != "$object":
        return members
    instance = kind.__new__(kind)  # type: ignore[call-overload] # like pickle, this accepts any class
    (instance if isinstance(instance, dict) else vars(instance)).update(members[name])
    return instance
