"""Queues of work for consumers in several processes. Start with `consumers_async`, which explains `get`.

The rules of a queue are a state machine in Rust, `src/core/store/queue`, which alone knows the keys. This package sends
it the commands and queries in `messages`, through `machines_async`.
"""
