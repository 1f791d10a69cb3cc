"""How `skip_errors` changes the expressions of a bag, and how bags that skip errors are combined."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from coterie.bag import _elements as each
from coterie.bag._known import Lines
from coterie.bag._sharing import in_order, inputs
from coterie.bag._tasks import Call, Expression, Held, Piece, Stored, joined
from coterie.exceptions import ConfigError

_numbers = itertools.count(1)
# The ID of the latest `skip_errors` call. While it is 0, `SkipCalls` does not need to search any expressions.
_last_call = [0]
_PAIRING = (each.zipped, each.mapped_together)
# These functions read their input lazily, so `each.zipped` can still see where that input skipped an element.
_LAZY = (*each.SKIPPING, each.zipped, each.sampled, joined)


def skip_errors(parts: Sequence[Expression], errors: tuple[type[Exception], ...]) -> list[Expression]:
    """Return partitions that leave out the elements for which their functions raise one of `errors`."""
    for error in errors:
        if not (isinstance(error, type) and issubclass(error, Exception)):
            raise TypeError(f"skip_errors takes exception classes as separate arguments, not {error!r}")
    if not any(map(_can_skip, parts)):
        raise ConfigError(
            "call skip_errors after map, filter, pluck or flatten, and before steps such as groupby and sort"
        )
    _last_call[0] = call = next(_numbers)
    # Give each partition its own ID, so that its skipped elements are counted once even if it is computed twice.
    return [_skipping(part, each.Skips(errors or (Exception,), next(_numbers), call)) for part in parts]


def _skipping(expression: Expression, skips: each.Skips) -> Expression:
    if type(expression) is not Call:
        return expression
    changed = expression.changed(lambda part: _skipping(part, skips))
    if changed.function in _PAIRING:
        sides = [arg for arg in expression.args if _can_skip(arg)]
        hidden = [{id(source) for source in _sources(side) if _can_skip(source)} for side in sides]
        # An earlier `skip_errors` call may have set a stricter pairing check. Keep the stricter of the two.
        earlier = changed.kwds.get("pairing", each.Pairing.PLAIN)
        changed = changed.with_keywords(pairing=max(earlier, _pairing(len(sides), hidden)))
    if changed.function is Lines and issubclass(UnicodeDecodeError, skips.errors):
        changed = changed._replace(function=each.decoded)
    if changed.function not in each.SKIPPING:
        return changed
    # An earlier `skip_errors` call still applies, so keep its exception classes in the list.
    before = changed.kwds.get("skips", each.NONE).errors
    return changed.with_keywords(skips=skips._replace(errors=(*before, *skips.errors)))


def _can_skip(expression: Expression) -> bool:
    """Return whether `skip_errors` changes an expression."""
    return type(expression) is Call and (
        expression.function in (*each.SKIPPING, Lines) or any(map(_can_skip, expression.args))
    )


def _sources(expression: Expression) -> Iterator[Expression]:
    """Descend through the calls of `_LAZY` functions in an expression, and yield the inputs below them."""
    if type(expression) is Call and expression.function in _LAZY:
        for arg in expression.args:
            yield from _sources(arg)
    else:
        yield expression


def _pairing(skipping: int, hidden: list[set[int]]) -> each.Pairing:
    """Choose the check for zipped partitions. `skipping` is the number of sides that skip elements independently.

    `hidden` has a set for each side: the IDs of the steps that skip at positions that `each.zipped` cannot see.
    """
    if skipping <= 1:
        if any(hidden):
            return each.Pairing.LENGTHS_FIRST
        return each.Pairing.LENGTHS_AT_GAP if skipping else each.Pairing.PLAIN
    if sum(bool(side - set.intersection(*hidden)) for side in hidden) > 1:
        raise ConfigError(each.UNPAIRED)
    return each.Pairing.SAME_GAPS


class SkipCalls:
    """Finds out which calls of `skip_errors` were applied to each part of some expressions."""

    def __init__(self, expressions: Sequence[Expression]) -> None:
        self._calls: dict[int, frozenset[int]] = {}
        for node in in_order(expressions if _last_call[0] else ())[0]:
            own = getattr(node, "kwds", {}).get("skips")
            self._calls[id(node)] = self.of(inputs(node)) | ({own.call} if type(own) is each.Skips else set())

    def of(self, expressions: Sequence[Expression]) -> frozenset[int]:
        """Return the IDs of the `skip_errors` calls that were applied to these expressions or their inputs."""
        nodes = (part.task if type(part) is Piece else part for part in expressions)
        calls = (
            node.skip_calls if isinstance(node, (Stored, Held)) else self._calls.get(id(node), ())
            for node in nodes
        )
        return frozenset().union(*calls)


def in_step(bags: Sequence[Sequence[Expression]]) -> tuple[Sequence[Sequence[Expression]], each.Pairing]:
    """Return the partitions of bags that are to be paired, and the check that they need."""
    calls = SkipCalls([part for parts in bags for part in parts])
    each_bag = list(map(calls.of, bags))
    common = frozenset.intersection(*each_bag)
    if all(own == common for own in each_bag):
        return bags, each.Pairing.PLAIN

    def unshared(expression: Expression) -> Expression:
        # Do not share this partition with other results. A shared partition would be stored, which hides the positions
        # of its skipped elements.
        if type(expression) is Call and expression.function in _LAZY and calls.of([expression]) - common:
            return expression.changed(unshared)._replace(is_partition=False)
        return expression

    bags = [list(map(unshared, parts)) for parts in bags]
    sources = ([source for part in parts for source in _sources(part)] for parts in bags)
    hidden = [set(calls.of(own) - common) for own in sources]
    return bags, _pairing(sum(own != common for own in each_bag), hidden)
