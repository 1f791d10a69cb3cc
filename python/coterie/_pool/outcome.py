"""The outcome of an item of a lazy map: its value or its error."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar, cast

from coterie._base.exports import public

R = TypeVar("R")


@public("coterie")
@dataclass(frozen=True)
class Outcome(Generic[R]):
    """The outcome of one item: its value or its error.

    Attributes
    ----------
    index : int
        The item's index in the input.
    value : object
        The value that the function returned; None if the item failed.
    error : BaseException or None
        The exception that the function raised, or the pool's error for the item; None if the item succeeded.

    Examples
    --------
    >>> from coterie import Pool
    >>> with Pool(2) as pool:
    ...     for outcome in pool.imap(lambda x: 6 // x, [1, 0, 3], outcomes=True):
    ...         print(outcome.value if outcome.ok else type(outcome.error).__name__)
    6
    ZeroDivisionError
    2
    """

    index: int
    value: R | None = None
    error: BaseException | None = None

    @property
    def ok(self) -> bool:
        """Whether the item succeeded."""
        return self.error is None

    def get(self) -> R:
        """Return the value, or raise the error."""
        if self.error is not None:
            raise self.error
        return cast("R", self.value)
