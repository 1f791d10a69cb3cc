"""How `skip_errors` changes the expressions of a bag."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

from coterie.bag import _elements as each
from coterie.bag._known import Lines
from coterie.bag._tasks import Call
from coterie.exceptions import ConfigError

_numbers = itertools.count(1)


def skip_errors(parts: Sequence[Any], errors: tuple[type[Exception], ...]) -> list[Any]:
    """Return partitions that leave out the elements for which their functions raise some errors."""
    for error in errors:
        if not (isinstance(error, type) and issubclass(error, Exception)):
            raise TypeError(f"skip_errors takes classes of exceptions, one by one, not {error!r}")
    if not any(map(_can_skip, parts)):
        raise ConfigError(
            "call skip_errors after map, filter, pluck or flatten, and before groupby, sort and the like"
        )
    # Each partition counts under a number of its own, so that computing it twice does not count twice.
    return [_skipping(part, each.Skips(errors or (Exception,), next(_numbers))) for part in parts]


def _skipping(expression: Any, skips: each.Skips) -> Any:
    if type(expression) is not Call:
        return expression
    changed = expression.changed(lambda part: _skipping(part, skips))
    if changed.function is Lines and issubclass(UnicodeDecodeError, skips.errors):
        changed = changed._replace(function=each.decoded)
    if changed.function not in each.SKIPPING:
        return changed
    # An earlier skip_errors() still applies, so its errors are kept.
    before = changed.kwds.get("skips", each.NONE).errors
    return changed._replace(
        kwds={**changed.kwds, "skips": each.Skips((*before, *skips.errors), skips.number)}
    )


def _can_skip(expression: Any) -> bool:
    """Return whether `skip_errors` changes an expression."""
    return type(expression) is Call and (
        expression.function in (*each.SKIPPING, Lines) or any(map(_can_skip, expression.args))
    )
