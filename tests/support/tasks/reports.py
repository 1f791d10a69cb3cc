"""Workers without threads and processes, whose clock a test sets, and what an operator sees of their reports."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest

from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.operations.backlogs import QueueState, diagnose_queue
from coterie._cluster.operations.commands import JobCommands
from coterie._cluster.operations.dashboard.activity import activity
from coterie._cluster.operations.doctor import Finding
from coterie._cluster.recipes.queues.activity import QueueActivity
from coterie.client import Client
from coterie.tasks import Tasks
from coterie.tasks._process.running import Outcome
from coterie.tasks._worker.periodic import PeriodicJobs
from coterie.tasks._worker.reporting import Reporter
from coterie.tasks._worker.settling import Settler
from coterie.tasks._worker.taking import Taker
from support.waiting import TIMEOUT

DONE = Outcome("done", result=b"null")
FAILED = Outcome("given up", "declined", "builtins.KeyError")


class Clock:
    """The cluster's clock, and that of the machine whose code runs, which is `skew` seconds ahead."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, now: float) -> None:
        self.now = now
        self.skew = 0.0
        monkeypatch.setattr(time, "time", lambda: self.now + self.skew)
        monkeypatch.setattr(QueueActivity, "now", lambda _: self.now)
        for module in ("periodic", "reporting", "tallies", "timetables"):
            monkeypatch.setattr(f"coterie.tasks._worker.{module}.time", self)

    def time(self) -> float:
        return self.now + self.skew

    def monotonic(self) -> float:
        return self.now


class SteppedWorker:
    """A worker of the tasks that are registered by now."""

    def __init__(
        self, tasks: Tasks, program: str = "shop", only: set[str] | None = None, *, burst: bool = False
    ) -> None:
        store = tasks._store
        self.queue = store.worker_queue(only)
        self.periodic = PeriodicJobs(store, only, keeps_runs=True)
        self.reporter = Reporter(store, self.periodic, self.queue, program, is_burst=burst)
        self.settler = Settler(
            store, Taker(self.queue), threading.Event(), skips_delays=True, tally=self.reporter.tally
        )

    def run_jobs(self, outcome: Outcome = DONE, seconds: float = 0.25) -> None:
        """Give one try to each job that can start."""
        tries = self.settler.settle([], 1000)
        for current in tries:
            current.note_start(current.attempt.task, 5)
            current.seconds = seconds
        self.settler.settle([(current, outcome) for current in tries])

    def step(self, outcome: Outcome = DONE) -> None:
        """Enqueue what is due, run it, and report."""
        self.periodic.enqueue_due()
        self.run_jobs(outcome)
        self.reporter.report()

    def stop(self) -> None:
        self.queue.close()
        self.reporter.report(is_last=True)


def state_of(client: Client) -> QueueState:
    return QueueState.read(context_of(client).core, "shop", TIMEOUT)


def rows(client: Client, table: str) -> dict[str, dict[str, Any]]:
    """Return the schedules or the rates of the queue "shop", by name."""
    return {row["id"]: row for row in activity(state_of(client), "")[table]["rows"]}


def findings(client: Client) -> list[Finding]:
    commands = JobCommands("coterie://host", Dialer(TIMEOUT, "coterie", None, None))
    return [*diagnose_queue(state_of(client), commands)]
