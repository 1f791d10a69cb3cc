"""The values of rate limits. `src/core/store/rate.rs` makes the decisions."""

from __future__ import annotations

import operator
from dataclasses import dataclass
from math import ceil
from typing import TYPE_CHECKING, NamedTuple, TypeAlias
from urllib.parse import quote

from coterie._base.exports import public
from coterie._cluster.client.keys import prefix_of

if TYPE_CHECKING:
    from uuid import UUID

#: What a limit counts separately.
RateKey: TypeAlias = "str | bytes | int | UUID"
#: An `n` that is never reached, so that a decision tells how many units count.
UNLIMITED = 1 << 62


class Rate(NamedTuple):
    """At most `n` units in `per` milliseconds."""

    n: int
    per: int
    fixed_window: bool = False

    @classmethod
    def in_seconds(cls, n: int, per: float) -> Rate:
        """Return the limit of `n` units in `per` seconds."""
        # Round first, because 2.007 * 1000 is slightly more than 2007.
        return cls(n, max(1, ceil(round(per * 1000, 3))))

    def key_prefix(self, name: str) -> str:
        """Return the prefix of the keys that hold the states of this limit under a name."""
        return f"{prefix_of('rate_limits', name)}{self.per}/"


@public("coterie.client")
@dataclass(frozen=True, slots=True)
class RateDecision:
    """The answer of a `RateLimit`. It is true if the request has passed.

    Attributes
    ----------
    allowed : bool
        Whether the request has passed. For `RateLimit.try_acquire` with a cost of 0: whether one unit would pass.
    remaining : int
        How many more units may pass now.
    retry_after : float
        Seconds until the request can pass, unless others come first; 0 if it has passed.
    reset_after : float
        Seconds until the oldest units stop counting; 0 if none count.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     decision = client.rate_limit("logins", 5, per=60).try_acquire("ann")
    >>> bool(decision), decision.remaining, decision.retry_after
    (True, 4, 0.0)
    """

    allowed: bool
    remaining: int
    retry_after: float
    reset_after: float

    def __bool__(self) -> bool:
        return self.allowed


def decision_of(allowed: bool, remaining: int, retry_after: int, reset_after: int) -> RateDecision:
    """Return a decision of the compiled code, whose durations are in milliseconds."""
    return RateDecision(allowed, remaining, retry_after / 1000, reset_after / 1000)


def quoted_key(key: RateKey) -> str:
    """Return the last part of the key that holds a state."""
    if isinstance(key, (str, bytes)):
        return quote(key, safe="")
    from uuid import UUID  # slow to import

    if isinstance(key, UUID):
        return str(key)
    if hasattr(key, "__index__") and not isinstance(key, bool):
        return str(operator.index(key))
    raise TypeError(f"a key must be str, bytes, int or UUID, not {type(key).__name__}")
