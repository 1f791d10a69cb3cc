"""How the keys of locks are told from the keys among which they are stored.

As for etcd's own clients, the key of a lock or an election is its name, a slash, and the key's own lease in hexadecimal.
Many services register keys of that form, too, with their address as the value. So such a key is a lock's only if its
lease has Coterie's mark, or if it has never had a value, like that of ``etcdctl lock``.

etcd cannot filter a range by that. But a transaction can require that no key of a range has a lease.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator

from coterie._cluster.backends.etcd.server import Json, text_of
from coterie._cluster.client.keys import RECIPES
from coterie._cluster.client.values import Entry, RawEntry

#: The keys from a start (inclusive) to an end (exclusive), which is None if the range is unbounded.
Range = tuple[bytes, bytes | None]
# The last 32 bits in the id of each lease of Coterie's locks and elections.
_MARK = 0xC07E_71E5


def key_question(low: bytes, high: bytes | None) -> dict[str, str]:
    """Return the request fields for the keys from `low` (inclusive) to `high` (exclusive)."""
    if high in (b"", b"\0"):  # an empty range; in etcd these ends have special meanings
        low = high = b"\1"
    # etcd has no empty key, so "\0" is the lowest key. As the end of a range, "\0" means unbounded.
    return {"key": text_of(low or b"\0"), "range_end": text_of(b"\0" if high is None else high)}


def marked_lease() -> int:
    """Return a random id for the lease of a lock or an election."""
    return secrets.randbits(31) << 32 | _MARK


def is_lock_key(entry: RawEntry) -> bool:
    """Return whether an entry is that of a holder or a waiter."""
    key, value, _, _, version, lease = entry
    return (
        bool(lease) and key.endswith(b"/%x" % lease) and (_is_marked(lease) or (version, value) == (1, b""))
    )


def needs_value(entry: RawEntry) -> bool:
    """Return whether `is_lock_key` needs the value of an entry that was listed without it."""
    return is_lock_key(entry) and not _is_marked(entry[5])


def _is_marked(lease: int) -> bool:
    return lease % 2**32 == _MARK


def spares_locks(low: bytes) -> bool:
    """Return whether a range with this start leaves out locks. A range that names recipes includes their locks."""
    return not low.startswith(RECIPES)


def no_leases(keys: Range) -> Json:
    """Return the condition that no key of a range has a lease, and so none is a lock's."""
    return {**key_question(*keys), "target": "LEASE", "result": "EQUAL", "lease": "0"}


def no_new_keys(keys: Range, revision: int) -> Json:
    """Return the condition that no key of a range was created after a revision."""
    return {**key_question(*keys), "target": "CREATE", "result": "LESS", "create_revision": str(revision + 1)}


def gaps(keys: Range, entries: Iterable[Entry]) -> Iterator[Range]:
    """Yield the parts of a range before, between and after the keys of some entries."""
    low, high = keys
    for key in sorted(entry.key for entry in entries):
        if low < key:
            yield low, key
        low = key + b"\0"
    if high is None or low < high:
        yield low, high
