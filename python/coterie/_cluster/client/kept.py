"""Keeps a client running while it holds a lock, a leadership or a lease, even if the program has dropped it."""

from __future__ import annotations

import weakref

from coterie._base import simulated
from coterie._cluster.client.cores import HoldState


class _Kept:
    def __init__(self) -> None:
        #: The core of each unreleased acquisition, and the other objects that it needs.
        self.holds: dict[HoldState, tuple[object, ...]] = {}
        #: The size at which lost acquisitions are next removed. Doubling it keeps the average cost constant.
        self.sweep_at = 2


# A forked child needs no hook: its parent's acquisitions count as lost there.
_kept = simulated.PerProcess(_Kept)
# The members, by the id of their core. Unlike a client, a member stops without its Python object.
_members: dict[int, weakref.ref[object]] = {}


def keep_alive(hold: HoldState, core: object, holder: object) -> None:
    """Keep a core, and the object that has acquired `hold` through it, until `let_go` or the loss of `hold`."""
    kept = _kept.get()
    member = _members.get(id(core))
    kept.holds[hold] = core, holder, member and member()
    if len(kept.holds) >= kept.sweep_at:
        for each in kept.holds.copy():
            if each.is_lost():
                kept.holds.pop(each, None)
        kept.sweep_at = 2 * len(kept.holds)


def let_go(hold: HoldState) -> None:
    """Undo `keep_alive`."""
    _kept.get().holds.pop(hold, None)


def let_go_of_core(core: object) -> None:
    """Undo `keep_alive` for all acquisitions of a client that closes."""
    for hold, needs in _kept.get().holds.copy().items():
        if needs[0] is core:
            let_go(hold)


def keep_with_core(member: object, core: object) -> None:
    """Keep `member` alive whenever its `core` is kept."""
    key = id(core)
    _members[key] = weakref.ref(member, lambda _: _members.pop(key, None))
