"""How the actors and the jobs of a test have ended."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple


class JobTry(NamedTuple):
    """A try of a job that has ended."""

    job: str
    task: str
    error: BaseException | None


@dataclass
class Outcomes:
    """The outcomes of one run."""

    has_actors: bool = False
    has_invariants: bool = False
    #: Whether anything was stored in the cluster when the first actor was started.
    has_keys: bool = False
    #: Whether the actors have begun only after the test had returned, so that its assertions saw nothing of them.
    has_begun_late: bool = False
    returned: set[str] = field(default_factory=set)
    #: The actors that have exited with an error although no fault had struck, each with that error.
    exits: dict[str, str] = field(default_factory=dict)
    tries: list[JobTry] = field(default_factory=list)
    #: The jobs of whose failure the test or an actor has learned.
    read_failures: set[str] = field(default_factory=set)

    def unread_assertion(self) -> BaseException | None:
        """Return the first assertion that has failed in a job, unless the job has succeeded or the test knows."""
        excused = self.read_failures | self.successful_jobs()
        return next(filter(is_assertion, (it.error for it in self.tries if it.job not in excused)), None)

    def successful_jobs(self) -> set[str]:
        """Return the jobs whose last try has succeeded."""
        last_errors = {it.job: it.error for it in self.tries}
        return {job for job, error in last_errors.items() if error is None}


def is_assertion(error: BaseException | None) -> bool:
    """Return whether an error is a failed assertion, or a group with one."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_assertion, error.exceptions))
    return isinstance(error, AssertionError)


class Successes:
    """Notices a test that passes only because its application has not run, or has failed in every run."""

    def __init__(self) -> None:
        self._has_actors = False
        self._has_begun_in_time = False
        self._succeeded: set[str] = set()
        self._failures: dict[str, str] = {}
        # For each task, an error with which one of its jobs has ended unnoticed.
        self._last_errors: dict[str, str] = {}
        # For each task, an assertion that has failed in a job which has then succeeded.
        self._early_assertions: dict[str, str] = {}

    def add(self, outcomes: Outcomes) -> None:
        """Count a run."""
        self._has_actors |= outcomes.has_actors
        self._has_begun_in_time |= outcomes.has_actors and not outcomes.has_begun_late
        self._succeeded.update(f"the actor {name}" for name in outcomes.returned)
        for name, error in outcomes.exits.items():
            self._failures.setdefault(f"the actor {name}", error)
        for job, task, problem in outcomes.tries:
            if problem is None or job in outcomes.read_failures:
                self._succeeded.add(f"the task {task}")
            elif f"the task {task}" not in self._failures:
                self._failures[f"the task {task}"] = f"{type(problem).__name__}: {problem}"
        for job, task, problem in {each.job: each for each in outcomes.tries}.values():
            if problem is not None and job not in outcomes.read_failures:
                self._last_errors.setdefault(f"the task {task}", f"{type(problem).__name__}: {problem}")
        successful = outcomes.successful_jobs()
        for job, task, problem in outcomes.tries:
            if job in successful and is_assertion(problem):
                self._early_assertions.setdefault(
                    task, f"{type(problem).__name__}: {problem}".partition("\n")[0]
                )

    def remarks(self) -> Iterator[str]:
        """Say why the test has proved little, if it has."""
        if not self._has_actors:
            yield "no actor was started, so no order and no fault was tried: start each process with world.start"
        elif not self._has_begun_in_time:
            yield "the actors began only after the test had returned: call world.run() before its assertions"
        for name, error in self._failures.items():
            if name not in self._succeeded:
                yield f"{name} has not succeeded in any run: {error}"
        for name, error in self._last_errors.items():
            if name in self._succeeded:
                yield (
                    f"in some runs, a job of {name} has ended with {error}; if that is a bug, assert that the job has "
                    "not failed, and you get a report"
                )
        for task, error in self._early_assertions.items():
            yield (
                f"a job of the task {task} has succeeded only after a try had failed with {error}; if that is a bug, "
                "give the task a single try, and you get a report"
            )
