"""What runs jobs in a test's own process.

- `draining` runs the queued jobs without waiting for their delays, for `Tasks.drain`. `drained_jobs` chooses them.
- `simulated` stands in for a job's process when a worker is an actor of `coterie.testing`.
"""
