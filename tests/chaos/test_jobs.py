"""Jobs with lines, limits, pauses and dependencies survive kills of workers and members: none is lost, and no rule is broken."""

import contextlib
import itertools
import os
import random
import subprocess
import sys
import time
from collections import defaultdict
from typing import NamedTuple

import pytest

import coterie
from coterie.tasks import Tasks
from support.programs import read_program
from support.tasks.killed_graphs import check_graphs_under_kills, persist

JOBS = int(os.environ.get("COTERIE_CHAOS_JOBS", "100000"))
LINE_LENGTH = 20
CONCURRENCY = 3
RATE = 200


class Run(NamedTuple):
    start: float
    end: float
    task: str
    line: int
    number: int


def enqueue(tasks, jobs):
    """Store the jobs. The two halves of a line may have different tasks."""
    variants = {
        name: tasks.task(lambda *_: None, name=name) for name in ("free", "paused", "narrow", "limited")
    }
    choices = random.Random(1).choices
    for line in range(jobs // LINE_LENGTH):
        for half in (range(LINE_LENGTH // 2), range(LINE_LENGTH // 2, LINE_LENGTH)):
            [task] = choices([*variants.values()], weights=[70, 24, 3, 3])
            task.options(line=str(line)).enqueue_many((line, number) for number in half)
    return variants["paused"]


def read_runs(path):
    rows = map(str.split, path.read_text().splitlines())
    return sorted(
        Run(float(start), float(end), task, int(line), int(n)) for task, line, n, start, end in rows
    )


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("jobs", [pytest.param(JOBS // 2, marks=pytest.mark.ci), JOBS])
def test_no_job_is_lost_and_no_rule_is_broken(tmp_path, jobs):
    (tmp_path / "shop.py").write_text(read_program(__file__, "limited_jobs.py"))
    pauses = []
    with coterie.Cluster(3, processes=True) as cluster, contextlib.ExitStack() as stack:
        tasks = Tasks("shop", stack.enter_context(cluster.connect(timeout=30)))
        paused = enqueue(tasks, jobs)
        variables = os.environ | {"COTERIE_URL": cluster.url, "COTERIE_SECRET": cluster.secret.decode()}
        variables |= {"CONCURRENCY": str(CONCURRENCY), "RATE": str(RATE)}

        def start_worker():
            command = [
                sys.executable,
                *["-m", "coterie", "worker", "shop", "--concurrency=64", "--processes=1"],
            ]
            worker = subprocess.Popen(command, cwd=tmp_path, env=variables, stderr=subprocess.DEVNULL)
            stack.callback(stack.enter_context(worker).kill)
            return worker

        workers = [start_worker(), start_worker()]
        left = jobs
        while left:
            time.sleep(2)
            before, left = left, persist(tasks.queue.qsize)
            if left in (0, before):
                continue  # the last jobs wait for the leases of killed workers, which each new leader renews
            workers.pop(0).kill()
            workers.append(start_worker())
            persist(paused.pause)
            cluster.kill(leader := cluster.wait_for_leader(60))
            cluster.restart(leader)
            while any(name == "paused" and it.running for name, it in persist(tasks.counts).items()):
                time.sleep(0.1)
            since = time.monotonic()
            time.sleep(1)
            pauses.append((since, time.monotonic()))
            persist(paused.resume)
        assert not tasks.failures()

    runs = read_runs(tmp_path / "runs")
    print(f"{len(runs):,} runs of {jobs:,} jobs, with {len(pauses)} kills of a worker and of the leader")
    lines = defaultdict(list)
    for run in runs:
        lines[run.line].append(run)
    assert len(lines) == jobs // LINE_LENGTH
    for line in lines.values():
        assert [number for number, _ in itertools.groupby(run.number for run in line)] == [
            *range(LINE_LENGTH)
        ]
        assert all(earlier.end <= later.start for earlier, later in itertools.pairwise(line))
    steps = sorted(step for it in runs if it.task == "narrow" for step in ((it.start, 1), (it.end, -1)))
    assert max(itertools.accumulate(change for _, change in steps)) <= CONCURRENCY
    # A job reads the clock some time after it got its turn, so only the distance from the beginning is certain.
    limited = [run.start for run in runs if run.task == "limited"]
    assert all(start - runs[0].start >= number // RATE - 1 for number, start in enumerate(limited))
    starts = [run.start for run in runs if run.task == "paused"]
    assert not any(since < start < until for since, until in pauses for start in starts)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("jobs", [pytest.param(JOBS // 10, marks=pytest.mark.ci), JOBS])
def test_graphs_end_rightly(tmp_path, jobs):
    with coterie.Cluster(3, processes=True) as cluster, cluster.connect(timeout=30) as client:

        def restart_leader():
            cluster.kill(leader := cluster.wait_for_leader(60))
            cluster.restart(leader)

        variables = {"COTERIE_URL": cluster.url, "COTERIE_SECRET": cluster.secret.decode()}
        check_graphs_under_kills(client, jobs, tmp_path, variables, restart_leader)
