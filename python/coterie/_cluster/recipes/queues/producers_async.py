"""Adds items to a queue."""

from __future__ import annotations

from collections.abc import Sequence

from coterie._base import simulated
from coterie._cluster.client.arguments import check_not_applying
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.client.cores import STEPS_MAX, Compare, Step
from coterie._cluster.client.leases_async import NO_LEASES
from coterie._cluster.client.values import Value
from coterie._cluster.recipes.queues.backlog import Delay, Layout, StoredItem
from coterie._cluster.recipes.queues.watches_async import Consumers, announce
from coterie.exceptions import OverloadedError, RequestError, StoppedError

# Each item has two steps: itself and its ticket.
_TRANSACTION_MAX = STEPS_MAX // 2


def check_usable(context: Context) -> None:
    """Raise an exception if the backend has no leases, or the caller is a method of a shared object."""
    check_not_applying()
    if not context.capabilities.has_leases:
        raise RequestError(NO_LEASES)


class Producer:
    """Adds items to a queue, and tells the consumers in the same client at once."""

    def __init__(self, context: Context, keys: Layout, siblings: Consumers) -> None:
        self._context = context
        self._kv = context.kv
        self._keys = keys
        self.siblings = siblings

    def check_usable(self) -> None:
        """Raise the exception that `put` would raise for any item."""
        check_usable(self._context)

    async def put(self, value: Value, priority: int, delay: Delay, key: str | None) -> bytes:
        """Add an item and return its key. If an item with the same `key` is waiting, return that item's key."""
        check_usable(self._context)
        groups = [] if key is None else [self._keys.group(key)]
        item = self._keys.new_item(value, priority, delay, groups[0] if groups else b"")
        while True:
            others, conditions = await self.read_groups(groups)
            for other in others:
                if await self.is_waiting(other):
                    return other.key
            if await self.add(conditions, self._keys.addition(item)):
                return item.key

    async def read_groups(self, groups: Sequence[bytes]) -> tuple[list[StoredItem], list[Compare]]:
        """Return the items under some prefixes, and the conditions that none has been added or changed since."""
        items: list[StoredItem] = []
        conditions: list[Compare] = []
        for group in groups:
            entries = await self._kv.range(group)
            items += map(StoredItem.of, entries)
            conditions.append(("mod_revision", "<", group, True, entries.revision + 1))
        return items, conditions

    async def add(self, conditions: Sequence[Compare], steps: Sequence[Step]) -> bool:
        """Run a transaction that adds an item, and return whether its conditions held."""
        succeeded, _, revision = await self._context.core.transaction(
            conditions, steps, [], self._context.timeout
        )
        if succeeded:
            announce(self.siblings, revision)
        return succeeded

    async def add_alike(self, items: Sequence[StoredItem]) -> int:
        """Add items that `Layout.new_items` has built, or the first of them if no member takes so many. Return how many."""
        context = self._context
        # A simulated test knows the faults of transactions.
        if (
            len(items) > _TRANSACTION_MAX
            and context.capabilities.has_members
            and simulated.current.process is None
        ):
            start = items[0].key.rindex(b"/") + 1
            pairs = [(item.key[start:], item.value) for item in items]
            try:
                *_, revision = await context.core.add_items(
                    self._keys.prefix, self._keys.shared_by(items[0]), pairs, context.timeout
                )
            except (OverloadedError, StoppedError):
                raise
            except (
                RequestError
            ):  # an earlier format, a role that covers only a part of the queue, or little room
                pass
            else:
                announce(self.siblings, revision)
                return len(items)
        await self.add([], self._keys.addition(*items[:_TRANSACTION_MAX]))
        return min(len(items), _TRANSACTION_MAX)

    async def is_waiting(self, item: StoredItem) -> bool:
        """Return whether an item is waiting for its next try: no consumer holds it, or its consumer is gone."""
        if not item.consumer:
            return True
        if not item.has_tries_left() or await self._kv.entry(self._keys.consumer(item.consumer)) is not None:
            return False
        # Read the item again, because its consumer may have finished it before leaving.
        entry = await self._kv.entry(item.key)
        return entry is not None and entry.mod_revision == item.revision
