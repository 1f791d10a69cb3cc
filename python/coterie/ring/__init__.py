"""Consistent hashing and related algorithms, which assign keys to nodes.

::

               0 ≡ 2^128                a node stands on the circle as many points (its virtual nodes);
            c₂ ·──•──· a₁               a key belongs to the first point at or after its own hash:
          ·    key ↷     ·              here to a₁, and to the next point, b₀, once `a` has left.
       b₁ ·              · b₀           Only the keys of a node that leaves, or that a new node takes
          ·              ·              over, ever move.
            a₀ ·──·──· c₁

All rings share the interface of `Ring`. The `laws` attribute of each ring states what it guarantees about weights, the
movement of keys, and balance. If in doubt, use `ConsistentHash`.
"""

from __future__ import annotations

from coterie._base.exports import publish_classes as _publish_classes
from coterie.ring._algorithms import Anchor, BoundedLoad, ConsistentHash, Jump, Ketama, Maglev, Rendezvous
from coterie.ring._memcache import MemcacheHasher
from coterie.ring._ring import Laws, Ring, _restore  # noqa: F401 - pickles look for `_restore` here

__all__ = [
    "Anchor",
    "BoundedLoad",
    "ConsistentHash",
    "Jump",
    "Ketama",
    "Laws",
    "Maglev",
    "MemcacheHasher",
    "Rendezvous",
    "Ring",
]


def __dir__() -> list[str]:
    return sorted(__all__)


_publish_classes(__name__)
