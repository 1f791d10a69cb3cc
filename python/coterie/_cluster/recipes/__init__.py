"""The recipes, built from keys and locks.

A module that ends in `_async` has the code that waits, and its twin `_sync` is generated from it. The other modules
serve both clients.

- `barriers_async` and `arrivals`: processes that wait for each other.
- `mirrors_async` and `mirror_views`: read-only local copies of the keys with a prefix.
- `services_async`, `rosters` and `offers`: the addresses of the processes that offer a service.
- `objects`, `counters`, `caches`, `queues`, `rate_limits`, `shards` and `transactions`.

Most recipes are built on `followers_async` and `local_copies`: a local copy of some keys, which a watch keeps current.
With `inherited_async`, it goes on in a forked child.
Shared objects and caches store their values with `pickling`.
"""
