"""Plain data as JSON, and back without a loss: tuples, sets, bytes, and keys that are no text keep their types.

Reading it runs no code, unlike pickle.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable
from typing import Any

_AS_IT_IS = (type(None), bool, int, float, str)
# What JSON has no form for becomes an object with a single key: a dollar sign and one of these names.
_MAKERS: dict[str, Callable[[Any], Any]] = {
    "$tuple": tuple,
    "$set": set,
    "$frozenset": frozenset,
    "$bytes": bytes.fromhex,
    "$dict": dict,
}


def dumps(value: Any, kind: type) -> bytes:
    """Return a value as JSON. It may contain plain data, and objects of the class `kind`."""
    return json.dumps(_shown(value, kind), separators=(",", ":")).encode()


def loads(data: bytes, kind: type) -> Any:
    """Return the value for its JSON."""
    return json.loads(data, object_hook=lambda found: _made(found, kind))


def _shown(value: Any, kind: type) -> Any:
    # Exact types only: an instance of a subclass would come back as one of its base class.
    its = type(value)
    if its in _AS_IT_IS:
        return value
    # JSON would turn other keys into text, and a key with a dollar sign could be taken for a marker.
    if its is dict and all(type(key) is str and key[:1] != "$" for key in value):
        return {key: _shown(each, kind) for key, each in value.items()}
    if its is dict:
        return {"$dict": [[_shown(key, kind), _shown(each, kind)] for key, each in value.items()]}
    if its is bytes:
        return {"$bytes": value.hex()}
    if its in (list, tuple, set, frozenset):
        parts = [_shown(each, kind) for each in value]
        return parts if its is list else {f"${its.__name__}": parts}
    # The elements of these are not among their attributes.
    if its is kind and not isinstance(value, (list, set, deque, bytearray)):
        return {"$object": _shown(dict(value) if isinstance(value, dict) else vars(value), kind)}
    raise TypeError(f"JSON has no form for a {its.__name__}: use codec='pickle'")


def _made(found: dict[str, Any], kind: type) -> Any:
    [*names] = found
    name = names[0] if len(names) == 1 else ""
    if name in _MAKERS:
        return _MAKERS[name](found[name])
    if name != "$object":
        return found
    made = kind.__new__(kind)  # type: ignore[call-overload] # any class, as pickle does
    (made if isinstance(made, dict) else vars(made)).update(found[name])
    return made
