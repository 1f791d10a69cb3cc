"""The keys of a queue, for tests that look at them or damage them. `store/scheduler/keys.rs` lists them."""

from coterie._cluster.recipes.queues.new_items import queue_prefix


def queue_key(name: str, path: str = "") -> bytes:
    """Return a key of the queue with this name, or a prefix."""
    return queue_prefix(name) + path.encode()
