"""Django's templates call each method that they look up. This keeps them from those that change something."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

_Method = TypeVar("_Method", bound=Callable[..., object])


def alters_data(method: _Method) -> _Method:
    """Mark a method, so that neither Django's templates nor Jinja's sandbox call it. Mark an override again."""
    vars(method)["alters_data"] = True
    return method
