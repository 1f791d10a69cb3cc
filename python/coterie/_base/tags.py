"""Reads tagged JSON, in which an object with a single key, such as ``{"$tuple": [1]}``, stands for a type that JSON lacks.

Shared objects begin their tags with a dollar sign, and jobs with a tilde. Their writers escape a dict of that shape.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

#: For the name of each tag, the function that turns its content into a value.
Readers = dict[str, Callable[[Any], object]]
#: The tags that both formats write alike.
COLLECTIONS: Readers = {"tuple": tuple, "set": set, "frozenset": frozenset}


def untag(prefix: str, readers: Readers, content: dict[str, Any]) -> object:
    """Return the value that a JSON object stands for. Raise `ValueError` for a tag that is unknown or damaged."""
    if len(content) != 1 or not (key := next(iter(content))).startswith(prefix):
        return content
    try:
        return readers[key[1:]](content[key])
    except (ArithmeticError, AttributeError, LookupError, OSError, TypeError, ValueError) as error:
        raise ValueError(f"a value with the tag {key!r} cannot be read here: {error!r}") from error
