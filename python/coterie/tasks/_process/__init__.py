"""What runs in a process that a worker has started for jobs. Tests run `running` and `current` in their own process.

- `main` gets the tasks as `plans` says, sets up the `logs`, and talks to the worker by `protocol`.
- It runs one job at a time, coroutines with `coroutine_jobs`. `shared` runs many at a time.
- `running` calls the hooks and the function, `current` is what that sees of its job, and `exceptions` sends its error.
- At a time limit, `stacks` finds where the job is, and `interrupting` stops it.
"""
