"""Types that several modules share, and run-time checks that types cannot express."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import SupportsFloat, SupportsIndex, TypeAlias, TypeVar
from uuid import UUID

from coterie._base.address import safe_repr
from coterie.exceptions import ConfigError

# The range covers any practical weight, yet is narrow enough that sums and ratios of weights stay accurate as floats.
WEIGHT_MIN = 1e-9
WEIGHT_MAX = 1e9

Item = TypeVar("Item", bound=Hashable)

#: A key that is assigned to a node: text (encoded as UTF-8), bytes, a UUID, or an integer of any type.
Key: TypeAlias = str | bytes | UUID | SupportsIndex
#: Weights as a mapping from items, or as a sequence in the order of the items.
Weights: TypeAlias = Mapping[Item, SupportsFloat] | Sequence[SupportsFloat]


def overrides(cls: type, name: str) -> bool:
    """Return whether a class gets a method from the user's code, and not from Coterie."""
    owner = next(base for base in cls.__mro__ if name in vars(base))
    return owner.__module__.partition(".")[0] != "coterie"


def check_int(name: str, value: object, least: int, most: int) -> None:
    """Raise a `ConfigError` unless a setting is an int within these bounds."""
    # Reject bools too. Python treats them as ints, but passing one as a count is a mistake.
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
        raise ConfigError(f"{name} is {value!r}; it must be an int from {least:,} to {most:,}")


def float_or_nan(value: SupportsFloat) -> float:
    """Convert a number to a float. For any other value return NaN, which fails every range check."""
    try:
        # Refuse a string such as "1.5", because it is probably a setting or a column that was never parsed.
        return float("nan") if isinstance(value, (str, bytes)) else float(value)
    except (TypeError, ValueError, OverflowError):
        return float("nan")


def checked_weight(item: object, weight: SupportsFloat) -> float:
    """Return `weight` as a float; raise `ConfigError` if it is not a number in the allowed range."""
    number = float_or_nan(weight)
    if WEIGHT_MIN <= number <= WEIGHT_MAX:
        return number
    shown = repr(weight)
    shown = shown if len(shown) <= 40 else f"{shown[:37]}..."
    raise ConfigError(
        f"the weight of {safe_repr(item)} is {shown}; it must be a number from {WEIGHT_MIN:g} to {WEIGHT_MAX:g}"
    )


def weighed(
    items: Iterable[Item] | Mapping[Item, float], weights: Weights[Item] | None, kind: str
) -> list[tuple[Item, SupportsFloat]]:
    """Return pairs of an item and its unchecked weight. `kind` is the word for an item in error messages."""
    # Reject a single string, because each of its characters would become an item.
    if isinstance(items, (str, bytes)):
        raise TypeError(f"{kind}s is one {type(items).__name__}, not several {kind}s; put it into a list")
    if isinstance(items, Mapping):
        if weights is not None:
            raise ConfigError(
                f"weights are given twice: in the mapping of {kind}s and as weights=; give only one of them"
            )
        return list(items.items())
    if isinstance(items, (set, frozenset)):
        if weights is not None and not isinstance(weights, Mapping):
            raise ConfigError(
                f"a set has no order for a sequence of weights; pass a mapping from {kind} to weight"
            )
        # The iteration order of a set differs between processes.
        items = sorted(items, key=repr)
    items = list(items)
    known = set(items)  # also refuses items that cannot be hashed
    if weights is None:
        return [(item, 1) for item in items]
    if isinstance(weights, Mapping):
        if unknown := [item for item in weights if item not in known]:
            raise ConfigError(f"weights names {unknown[0]!r}, which is not among the {kind}s")
        return [(item, weights.get(item, 1)) for item in items]
    return _paired(items, weights, kind)


def _paired(
    items: list[Item], weights: Sequence[SupportsFloat], kind: str
) -> list[tuple[Item, SupportsFloat]]:
    if not hasattr(weights, "__len__"):
        raise ConfigError(
            f"weights is {weights!r}; it must be a mapping, or a sequence as long as the {kind}s"
        )
    if len(weights) != len(items):
        raise ConfigError(
            f"there are {len(weights)} weights for {len(items)} {kind}s; the numbers must be equal"
        )
    return list(zip(items, weights, strict=True))
