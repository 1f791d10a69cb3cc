"""What runs in a process that a worker has started for jobs, and the types that others need to talk to it.

- `main` gets the tasks and the `logs` as `plans` says, and talks to the worker by `protocol`.
- It runs one job at a time, coroutines with `coroutine_jobs`. `shared` runs many at a time.
- `running` calls the hooks and the function, also in tests. `current` has `current_job`, and `exceptions` records an error.
- At a time limit, `stacks` finds where the job is, and `interrupting` stops it.
"""
