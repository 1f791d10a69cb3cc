"""Shared objects: each process has a copy, and all apply the same log of calls. Start with `logs`.

From the program to the cluster:

- `objects_async` and `proxies`: the public `SharedObject`, with the methods of the program's class. In the asyncio
  client, they return a coroutine from `pending`.
- `calls_async` and `object_copies`: all requests, waiting and locking.
- `logs`: a `CallLog` follows the log's keys. Its parts are in `positions`, `outbox`, `snapshots` and `reads`.
- `replicas`: a `Replica` applies calls to the state. Its parts are in `definitions`, `encoding`, `histories` and
  `migrations`.
- `records` and `plain`: the stored formats.

`attributes`, `methods`, `determinism`, `fingerprints` and `imports` examine the program's class.
"""
