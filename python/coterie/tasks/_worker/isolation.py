"""Finds the job that has killed a process with several slots, by running its jobs *alone*, in a process with one slot."""

from __future__ import annotations

import collections
import contextlib
import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager

from coterie.exceptions import WorkerDiedError
from coterie.tasks._process.running import REQUEUED, Outcome, outcome_of
from coterie.tasks._worker.job_loop import Request, run_jobs
from coterie.tasks._worker.processes import JobProcess, Loss
from coterie.tasks._worker.settling import Settler
from coterie.tasks._worker.tries import Ending, Try

_log = logging.getLogger("coterie.tasks")


class Suspects:
    """The latest jobs of a queue that were in a process when it was killed. Any process may take them again."""

    def __init__(self, slots: int) -> None:
        self.lock = threading.Lock()
        #: Those that went back to the queue because of another job's time limit.
        self.requeued = collections.deque[str](maxlen=4 * slots)
        #: Those whose next tries run alone.
        self.run_alone = collections.deque[str](maxlen=4 * slots)


class Isolation:
    """Surrounds a process with several slots, and each one that replaces it. A job that runs alone keeps its slot.

    `start_process` provides a new process with one slot, or the reason why it could not start.
    """

    #: The present process with several slots.
    process: JobProcess

    def __init__(
        self,
        settler: Settler,
        suspects: Suspects,
        start_process: Callable[[], AbstractContextManager[JobProcess | str]],
        stopping: threading.Event,
    ) -> None:
        self._settler = settler
        self._suspects = suspects
        self._start_process = start_process
        self._stopping = stopping
        self._thread = ThreadPoolExecutor(1, "coterie-isolation")
        # The tries that run alone, or wait for that.
        self._runs = collections.deque[Future[None]]()
        # The process with one slot, and what ends it.
        self._own: JobProcess | str = ""
        self._resources = contextlib.ExitStack()

    def request(self) -> Request:
        """Return the request of the process, without the slots of the jobs that run alone."""
        self._raise_errors()
        request = self.process.request()
        if jobs := [
            each.attempt.job for each, end in request.endings if end.is_interrupted or end.is_overdue
        ]:
            with self._suspects.lock:
                self._suspects.run_alone += jobs
        if request.goes_on or request.is_busy or (loss := self.process.pop_loss()) is None:
            endings = request.endings
        else:
            endings = [*request.endings, *self._deal_with(loss)]
        if not self._runs:
            return request._replace(endings=endings)
        return request._replace(endings=endings, slots=max(request.slots - len(self._runs), 0), ahead=None)

    def submit(self, tries: Sequence[Try], *, is_ahead: bool = False) -> None:
        """Pass on the tries that may share a process."""
        with self._suspects.lock:
            alone = [*filter(self._must_run_alone, tries)] if self._suspects.run_alone else []
        for current in alone:
            self._isolate(current)
        shared = [current for current in tries if current not in alone] if alone else tries
        self.process.submit(shared, is_ahead=is_ahead)

    def wait(self) -> None:
        """Wait for the process, or for the end of a job that runs alone."""
        self.process.wait()

    @property
    def is_busy(self) -> bool:
        """Whether a job runs alone."""
        return bool(self._runs)

    def close(self) -> None:
        """Wait until the ends of the jobs that run alone are stored."""
        self._thread.shutdown()
        self._resources.close()
        self._raise_errors()

    def _raise_errors(self) -> None:
        """Forget the runs that have ended, and raise the first error among them."""
        while self._runs and self._runs[0].done():
            self._runs.popleft().result()

    def _must_run_alone(self, current: Try) -> bool:
        attempt = current.attempt
        may_be_repeated = attempt.number > 1 or self._settler.needs_turn(attempt.task)
        return may_be_repeated and attempt.job in self._suspects.run_alone

    def _deal_with(self, loss: Loss) -> list[Ending]:
        """Try jobs again: alone if any of them may have killed their process, and otherwise through the queue."""
        endings = [(each, _outcome_of_loss(each, loss.cause)) for each in loss.tries if each.tries == 1]
        others = [current for current in loss.tries if current.tries != 1]
        if others and not self._stopping.is_set():
            _log.warning(
                "%s; %d of its jobs start again%s, without using up a try",
                loss.cause,
                len(others),
                "" if loss.is_explained else " alone",
            )
        for current in others:
            # A long job among many that hang would never end, if it went back to the queue each time.
            with self._suspects.lock:
                if is_requeued := loss.is_explained and current.attempt.job not in self._suspects.requeued:
                    self._suspects.requeued.append(current.attempt.job)
                elif is_requeued := self._settler.needs_turn(current.attempt.task):
                    self._suspects.run_alone.append(current.attempt.job)  # when it has got a new turn
            if is_requeued:
                endings.append((current, REQUEUED))
            else:
                self._isolate(current)
        return endings

    def _isolate(self, current: Try) -> None:
        self._runs.append(Future())
        self._thread.submit(self._run_alone, current, self._runs[-1])

    def _run_alone(self, current: Try, run: Future[None]) -> None:
        try:
            self._try_again(current)
            if run is self._runs[-1]:
                self._end_own_process()
        except Exception as error:  # noqa: BLE001 - `request` raises it
            self._settler.abandon(current, error)
            run.set_exception(error)
        else:
            run.set_result(None)
        self.process.wake()

    def _try_again(self, current: Try) -> None:
        if not (self._stopping.is_set() or (isinstance(self._own, JobProcess) and self._own.is_usable)):
            self._end_own_process()
            self._own = self._resources.enter_context(self._start_process())
        if self._stopping.is_set():
            self._settler.settle([(current, _outcome_of_loss(current))])
        elif isinstance(self._own, str):
            self._settler.settle(
                [(current, Outcome("not started", "their process cannot start", trace=self._own))]
            )
        else:
            with self._suspects.lock:
                self._suspects.run_alone.append(current.attempt.job)
            current.restart()
            self._own.submit([current])
            run_jobs(self._own, self._settler, lambda: False, lambda _: None)

    def _end_own_process(self) -> None:
        self._own = ""
        self._resources.close()


def _outcome_of_loss(current: Try, cause: str = "the worker has ended the job's process") -> Outcome:
    """Return the outcome of a try that has lost its process. A job with one try never starts twice."""
    if current.tries != 1:
        return REQUEUED
    return outcome_of("failed", WorkerDiedError(cause))._replace(is_interrupted=True)
