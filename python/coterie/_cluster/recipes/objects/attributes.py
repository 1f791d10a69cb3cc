"""The attributes of a shared object: which ones it has, and how new ones enter its state."""

from __future__ import annotations

import contextlib

from coterie._base.inspection.objects import slots_of
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE
from coterie._cluster.recipes.pickling.pickles import grafted


def plain_attributes(value: object) -> dict[str, object]:
    """Return an object's attributes as pickle sees them. Stored digests depend on their order."""
    slots = {name: getattr(value, name) for name in slots_of(type(value)) if hasattr(value, name)}
    return getattr(value, "__dict__", {}) | slots


def private_attributes(value: object) -> dict[str, object]:
    """Return the dict in which a pydantic model keeps its private attributes; an empty one for other objects."""
    private = plain_attributes(value).get("__pydantic_private__")
    return private if isinstance(private, dict) else {}


def attributes_of(value: object) -> dict[str, object]:
    """Return all attributes of an object, without those of its class."""
    return plain_attributes(value) | private_attributes(value)


def add_attributes(state: object, fresh: object, names: list[str]) -> None:
    """Copy the named attributes from `fresh` to `state`. Where they refer to `fresh`, the copies refer to `state`."""
    stored = attributes_of(state)
    initial = attributes_of(fresh)
    replacements = {
        id(part): stored[name] for name, part in initial.items() if name in stored and _is_mutable(part)
    }
    values = {name: initial[name] for name in names if name in initial}
    with contextlib.suppress(Exception):  # a value that `__getstate__` leaves out need not be picklable
        values = grafted(values, replacements | {id(fresh): state})
    for name, value in values.items():
        if name in private_attributes(fresh):
            object.__setattr__(state, "__pydantic_private__", private_attributes(state) | {name: value})
        else:
            object.__setattr__(state, name, value)


def _is_mutable(value: object) -> bool:
    hash_of: object = type(value).__hash__
    return hash_of in (None, object.__hash__) and type(value) not in IMMUTABLE and not callable(value)
