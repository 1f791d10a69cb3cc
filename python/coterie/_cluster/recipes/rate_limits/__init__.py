"""Rate limits: at most so many units in a period.

- `limits_async` has the public class, and `rates` has the values.
- `decisions_async` asks the store, and `waiters_async` waits. Both keep a client's callers in order with `waitlists_async`.
- `storage_async` and `outages_async`: the storage for the package `limits`.
"""
