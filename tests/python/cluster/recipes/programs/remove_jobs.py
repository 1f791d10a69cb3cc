"""remove_jobs.py URL SECRET old|new: only the new release has the field `tier`."""

import dataclasses
import sys

import coterie


@dataclasses.dataclass
class Job:
    name: str
    if sys.argv[3] == "new":
        tier: int = 0


with coterie.connect(sys.argv[1], secret=bytes.fromhex(sys.argv[2]), timeout=30) as client:
    jobs, barrier = client.object("jobs", list, linearizable=True), client.barrier("step", 2)
    if "tier" in Job.__dataclass_fields__:
        jobs.extend([Job("old", 1), Job("new", 1), Job("new"), Job("old")] * 3)
    for _ in range(3):
        barrier.wait(timeout=30)
        jobs.remove(Job(sys.argv[3]))
    barrier.wait(timeout=30)
    print([(job.name, job.tier) for job in jobs])
