"""Shared objects. Each process has a copy, and follows the object's log in the store.

There are two kinds of log. For a built-in container or a counter, it holds calls, which all processes apply: see
`logs`. For any other class, only the caller runs a method, and the log holds the changes to the state: see `states`.

From the program to the cluster:

- `objects_async` and `proxies`: the public `SharedObject`, with the methods of the program's class. In the asyncio
  client, they return a coroutine from `pending`.
- `calls_async`, `changes_async` and `object_copies`: all requests, waiting and locking.
- `logs`: a `CallLog` follows the log's keys. Its parts are in `positions`, `outbox`, `snapshots` and `reads`.
- `states`: a `StateLog` follows a stored state. Its parts are in `attempts` and `write_order`. `class_attributes` and
  `identities` refuse a call whose effect a pickle would lose.
- `replicas`: a `Replica` holds the state. Its parts are in `definitions`, `encoding`, `histories`, `migrations`,
  `outlines` and `results`.
- `records` and `plain`: the stored formats.

`attributes` and `methods` examine the program's class. `fingerprints` and `imports` tell whether this process may
repeat the calls that an earlier release has stored for such a class.
"""
