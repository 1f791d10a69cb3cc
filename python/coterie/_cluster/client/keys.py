"""Keys, prefixes and ranges, as a client's core takes them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Self
from urllib.parse import quote

from coterie._cluster.client.arguments import checked_name, text
from coterie._cluster.client.values import Key, Value
from coterie.exceptions import ConfigError

#: A key range: (start, end, is_prefix). If `is_prefix` is true, `start` is a prefix.
Bounds = tuple[Key, Key | None, bool]
#: The prefix of all keys of recipes. A range includes these keys only if it starts among them.
RECIPES = b"coterie/"
_AFTER_RECIPES = b"coterie0"


class KeySpan(bytes):
    """The keys from this one to `end` (exclusive). A core's deletions take it in place of a prefix."""

    end: bytes | None

    def __new__(cls, start: bytes, end: bytes | None = None) -> Self:
        span = super().__new__(cls, start)
        span.end = end
        return span

    def bounds(self) -> Bounds:
        """Return the span as a core's reads take it."""
        return bytes(self), self.end, False


def prefix_of(kind: str, name: str) -> str:
    """Return the prefix of all keys of a queue, a barrier or the like."""
    # A slash in the name is quoted, so that the keys of "a/b" are not among those of "a".
    return f"coterie/{kind}/{quote(text('name', name), safe='')}/"


def pairs_of(items: Mapping[Any, Value] | Iterable[tuple[Key, Value]]) -> list[tuple[Key, Value]]:
    """Return the items of a mapping, or an iterable of pairs as a list."""
    if isinstance(items, Mapping):
        return list(items.items())
    pairs = []
    for pair in items:
        if not (isinstance(pair, tuple) and len(pair) == 2):
            raise ConfigError(f"{pair!r} is not a tuple (key, value): give a dict, or such tuples")
        pairs.append((pair[0], frozen(pair[1])))
    return pairs


def frozen(value: Value) -> Value:
    """Return a copy of a buffer that the caller may reuse, and any other value unchanged."""
    return bytes(value) if isinstance(value, (bytearray, memoryview)) else value


def chosen_keys(key: Key | None, prefix: Key | None) -> tuple[Key, bool]:
    """Return ``(key, False)`` or ``(prefix, True)``."""
    if key is not None and prefix is not None:
        raise ConfigError(
            "pass key= or prefix=, not both, as in delete('users/ann') or delete(prefix='users/')"
        )
    if key is not None:
        return key, False
    if prefix is None:
        raise ConfigError("pass key= or prefix=")
    return prefix, True


def watched_keys(prefix: Key, key: Key | None, *, exact: bool) -> tuple[Key, bool]:
    """Return the key or prefix to watch, and whether it is a prefix."""
    if key is None:
        return prefix, not exact
    if prefix:
        raise ConfigError("pass key= or prefix=, not both")
    return key, False


def range_arguments(prefix: Key, start: Key | None, end: Key | None) -> Bounds:
    """Return the bounds of the keys that have `prefix` and are also between `start` and `end`."""
    if start is None and end is None:
        return prefix, None, True
    first = encoded(prefix)
    ends = [key for key in (prefix_end(first), None if end is None else encoded(end)) if key is not None]
    return max(first, encoded(start or b"")), min(ends, default=None), False


def key_range(start: Key, end: Key | None, *, prefix: bool) -> tuple[bytes, bytes | None]:
    """Return a range's inclusive start key and exclusive end key. The end is None if the range is unbounded."""
    if isinstance(start, KeySpan):
        return bytes(start), start.end
    low = encoded(start)
    if prefix:
        return low, prefix_end(low)
    return low, None if end is None else encoded(end)


def around_recipes(start: Key, end: Key | None, is_prefix: bool) -> list[KeySpan]:
    """Return the parts of a range before and after the keys of recipes; none if it need not leave those keys out."""
    low, high = key_range(start, end, prefix=is_prefix)
    if low >= RECIPES or (high is not None and high <= RECIPES):
        return []
    before = KeySpan(low, RECIPES)
    return [before, KeySpan(_AFTER_RECIPES, high)] if high is None or high > _AFTER_RECIPES else [before]


def without_recipes(low: bytes, high: bytes | None) -> list[tuple[bytes, bytes | None]]:
    """Return the one or two parts of a range whose keys a backend counts."""
    return [(bytes(span), span.end) for span in around_recipes(low, high, False)] or [(low, high)]


def keys_after(last: bytes, bounds: Bounds, *, descending: bool) -> Bounds:
    """Return the bounds of the rest of a range after the key `last` was read."""
    begin, end, is_prefix = bounds
    # The end of a range is exclusive, so `last` itself is not read again.
    if descending:
        return begin, last, False
    # Appending a zero byte to `last` gives the smallest key after it.
    if not is_prefix:
        return last + b"\0", end, False
    return last + b"\0", prefix_end(encoded(begin)), False


def encoded(key: Key) -> bytes:
    """Return a key as bytes."""
    if isinstance(key, str):
        return key.encode()
    checked_name(key, "key")
    return key


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the first key after all keys with this prefix; None if there is no such key."""
    # The byte 0xff cannot be incremented, so the carry goes to the byte before it.
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else None
