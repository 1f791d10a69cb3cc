"""What runs jobs in a test's own process.

- `draining` is behind `Tasks.drain`, and `drained_jobs` chooses its jobs.
- `simulated` stands in for a job's process when a worker is an actor of `coterie.testing`.
"""
