"""What runs in a worker's main process.

- `worker` has a thread for each process. `planning` decides how that process gets the tasks, and `processes` starts it.
- Each thread runs `job_loop`: `taking` takes jobs, `tries` has those in progress, and `settling` stores how they end.
  `joining` lets several threads share a command.
- `periodic` enqueues the jobs of schedules.
- `selection`, `obstacles`, `isolation` and `bursts`: which jobs run here, which cannot, which has killed a process, and
  when none is left.
- `events` and `metrics` tell the log and Prometheus. `reporting` gives the dashboard the `tallies` and the `timetables`.
"""
