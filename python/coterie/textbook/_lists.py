"""Lists that the textbook's classes hand out. Their copies and pickles are plain lists."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Iterable
from numbers import Real
from typing import Any, Self


class _List(list[Any]):
    __slots__ = ()

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (), None, iter(self)


def _reporting(change: Callable[..., Any]) -> Any:
    @functools.wraps(change)
    def change_and_report(self: WatchedList, *arguments: object, **options: object) -> object:
        before = list(self)
        result = change(self, *arguments, **options)
        if not is_same_list(before, self):
            self.on_change(before, list(self))
        return result

    return change_and_report


class WatchedList(_List):
    """A list that calls a function with its items before and after each change."""

    __slots__ = ("on_change",)

    def __init__(
        self, items: Iterable[Any] = (), on_change: Callable[[list[Any], list[Any]], object] = lambda *_: None
    ) -> None:
        super().__init__(items)
        self.on_change = on_change

    append = _reporting(list.append)
    clear = _reporting(list.clear)
    extend = _reporting(list.extend)
    insert = _reporting(list.insert)
    pop = _reporting(list.pop)
    remove = _reporting(list.remove)
    reverse = _reporting(list.reverse)
    sort = _reporting(list.sort)
    __delitem__ = _reporting(list.__delitem__)
    __iadd__ = _reporting(list.__iadd__)
    __imul__ = _reporting(list.__imul__)
    __setitem__ = _reporting(list.__setitem__)


class ReadOnlyList(_List):
    """A list that refuses each change with a message."""

    __slots__ = ("_message",)

    def __init__(self, items: Iterable[Any], message: str) -> None:
        super().__init__(items)
        self._message = message

    def _refuse(self, *_: object, **__: object) -> Any:
        raise TypeError(self._message)

    append = clear = extend = insert = pop = remove = reverse = sort = _refuse
    __delitem__ = __iadd__ = __imul__ = __setitem__ = _refuse


def is_same_list(one: list[Any], other: list[Any]) -> bool:
    """Return whether two lists have the very same objects, in the same order."""
    return len(one) == len(other) and all(map(operator.is_, one, other))


def is_among(item: object, others: Iterable[Any]) -> bool:
    """Return whether an object is one of the others, and not just equal to one."""
    return any(item is other for other in others)


def position_of(item: object, items: Iterable[Any]) -> int:
    """Return the position of an object that is among the items."""
    return [item is other for other in items].index(True)


def without(items: Iterable[Any], others: Iterable[Any]) -> list[Any]:
    """Return the items that are none of the others. This goes by identity, because nodes may be equal to each other."""
    excluded = {id(other): other for other in others}
    return [item for item in items if id(item) not in excluded]


class Placeholder(int):
    """The item that ``+= 1`` adds to a tally: its number."""

    __slots__ = ()

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)


def _by_length(operation: Callable[[Any, Any], Any], name: str = "", *, with_tallies: bool = True) -> Any:
    """Return a method that applies an operation to the length of a tally. Other operands go to the list's method `name`."""

    def apply(self: Tally, other: object) -> object:
        if isinstance(other, Tally) and with_tallies:
            return operation(len(self), len(other))
        if isinstance(other, Real):
            return operation(len(self), other)
        return getattr(list, name)(self, other) if name else NotImplemented

    return apply


class Tally(_List):  # noqa: PLW1641 - it is not hashable, like any list
    """A list of requests or votes that also serves as their count."""

    __slots__ = ()

    __eq__ = _by_length(operator.eq, "__eq__", with_tallies=False)
    __ne__ = _by_length(operator.ne, "__ne__", with_tallies=False)
    __lt__ = _by_length(operator.lt, "__lt__")
    __le__ = _by_length(operator.le, "__le__")
    __gt__ = _by_length(operator.gt, "__gt__")
    __ge__ = _by_length(operator.ge, "__ge__")
    __sub__ = _by_length(operator.sub)
    __truediv__ = _by_length(operator.truediv)
    __floordiv__ = _by_length(operator.floordiv)
    __mod__ = _by_length(operator.mod)
    __radd__ = _by_length(operator.add, with_tallies=False)
    __rsub__ = _by_length(lambda length, other: other - length)
    __rtruediv__ = _by_length(lambda length, other: other / length)

    # A sum of tallies and a product with a whole number are lists, but their length is the result for the counts.
    def __add__(self, other: Any) -> Any:
        return len(self) + other if isinstance(other, Real) else type(self)(super().__add__(other))

    def __mul__(self, other: Any) -> Any:
        return (
            len(self) * other if isinstance(other, float | str | list) else type(self)(super().__mul__(other))
        )

    __rmul__ = __mul__

    def __iadd__(self, other: Any) -> Self:
        if isinstance(other, int) and other < 0:
            del self[other:]
        elif isinstance(other, int):
            self.extend(map(Placeholder, range(len(self) + 1, len(self) + other + 1)))
        else:
            self.extend(other)
        return self

    def __isub__(self, other: Any) -> Self:  # type: ignore[misc]  # `-` returns a number
        return self.__iadd__(-other)

    def __index__(self) -> int:
        return len(self)

    def __format__(self, specification: str) -> str:
        return format(len(self), specification) if specification else str(self)


class RequestTally(Tally):  # noqa: PLW1641 - as above
    """A tally that is its count wherever a list would also do."""

    __slots__ = ()

    __eq__ = _by_length(operator.eq, "__eq__")
    __ne__ = _by_length(operator.ne, "__ne__")

    def __format__(self, specification: str) -> str:
        return format(len(self), specification)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Any:
        import numpy as np

        return np.array(len(self), dtype)
