"""The loop that keeps one process supplied with jobs: settle, then run. Drains and simulations run it too.

A *try* is one run of a job. To *settle* is to store how tries have ended, and to take the next jobs with the same command.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import NamedTuple, Protocol

from coterie._cluster.recipes.queues.messages import Ahead
from coterie.tasks._process.running import Outcome
from coterie.tasks._worker.settling import Settler
from coterie.tasks._worker.tries import Ending, Try


class Request(NamedTuple):
    """What a process has to settle, and which jobs it takes."""

    endings: Sequence[Ending]
    #: Whether it has further tries, and whether it will take any more.
    is_busy: bool
    goes_on: bool
    #: How many jobs it can start now, and which short ones it takes ahead, so that it need not wait for the store.
    slots: int
    ahead: Ahead | None = None
    #: The tries that have now run for `START_DELAY`, if the store keeps histories.
    still_running: Sequence[Try] = ()


class JobRunner(Protocol):
    """A job's process, or what stands in for one."""

    def request(self) -> Request:
        """Return the present request, without waiting."""
        ...

    def submit(self, tries: Sequence[Try]) -> None:
        """Accept the tries that the latest request has taken."""

    def wait(self) -> None:
        """Let the tries run, until the request may have changed."""


def run_jobs(
    process: JobRunner, settler: Settler, is_open: Callable[[], bool], await_jobs: Callable[[Request], object]
) -> None:
    """Run jobs until the process takes no more or `is_open` returns False, and the last end is stored.

    `await_jobs` is called whenever the process has a free slot, and no job can start.
    """
    taker = settler.taker
    while True:
        request = process.request()
        if not is_open():
            request = request._replace(goes_on=False, slots=0, ahead=None)
        # An end may let another job start.
        slots = request.slots if request.endings or taker.may_have_jobs() else 0
        if slots or request.endings or request.still_running:
            try:
                process.submit(settler.settle(request.endings, slots, request.ahead, request.still_running))
            finally:
                taker.pass_on()
        elif request.slots:
            await_jobs(request)
        elif request.is_busy or request.goes_on:
            process.wait()
        else:
            taker.pass_on()  # this thread may have been woken for a job
            return


class LocalRunner:
    """Runs one try after another in the calling thread. `run` gets a try, and a function to call when it has started."""

    def __init__(
        self, settler: Settler, run: Callable[[Try, Callable[[], None]], Outcome], max_jobs: int | None = None
    ) -> None:
        self._settler = settler
        self._run = run
        self._jobs_left = max_jobs or inf
        self._tries: list[Try] = []
        self._endings: list[Ending] = []

    def request(self) -> Request:
        """Return the end of the latest try, and ask for the next."""
        endings, self._endings = self._endings, []
        goes_on = self._jobs_left > 0
        return Request(endings, bool(self._tries), goes_on, int(goes_on and not self._tries))

    def submit(self, tries: Sequence[Try]) -> None:
        """Keep a try for `wait`."""
        self._tries += tries

    def wait(self) -> None:
        """Run the try."""
        current = self._tries.pop()
        self._jobs_left -= 1
        try:
            self._endings.append((current, self._run(current, lambda: self._settler.store_starts([current]))))
        except BaseException as error:
            self._settler.abandon(current, error)
            raise
