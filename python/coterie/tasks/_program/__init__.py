"""What runs in the program that enqueues jobs.

- `api`, `task` and `job` have the public classes `Tasks`, `Task` and `Job`.
- `batches` stores new jobs, inside the hooks of `headers` and `tracing`.
- `event_loops` lets coroutines enqueue jobs and wait for results.
- `cells` lets a notebook define a task again, and `tested_jobs` notes the jobs that tests enqueue.
"""
