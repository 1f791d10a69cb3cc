"""What runs in a worker's main process.

- `worker` starts processes for jobs. `planning` decides how they get the tasks, and `processes` talks to them.
- For each process, a thread runs `job_loop`. It has `settling` begin and end the `tries`, with the requests of `taking`.
  `joining` lets several threads share a command.
- `periodic` enqueues the jobs of schedules.
- `selection` says which tasks run here, and `obstacles` delays the jobs that cannot.
- `isolation` finds the job that has killed a process, and `bursts` ends a worker with ``--burst`` when no job is left.
- `events` and `metrics` tell the log and Prometheus. `reporting` gives the dashboard the `tallies` and the `timetables`.
"""
