"""`Job`, the handle of one call of a task."""

from __future__ import annotations

import functools
from datetime import timedelta
from typing import Generic, TypeVar, cast

from coterie._base.awaitables import in_thread
from coterie._cluster.client.arguments import wait_timeout
from coterie._cluster.recipes.queues.messages import JobState, JobStatus, Retry
from coterie.tasks import (
    _framework as framework,
    _waiting_sync as waiting,
)
from coterie.tasks._process.current import Run, current_run
from coterie.tasks._process.running import Fail
from coterie.tasks._program.batches import transaction_holds
from coterie.tasks._records import JobInfo, info_of
from coterie.tasks._states import result_of
from coterie.tasks._store import JobStore
from coterie.tasks._values import JobReference, is_in_queue

R = TypeVar("R")


class Job(JobReference, Generic[R]):
    """One call of a task. Created by `Task.enqueue` and `Tasks.job`.

    A job is a future. As an argument of another job, it is replaced by its result. A task that returns it ends as it does.

    Attributes
    ----------
    id : str
        Identifies the job for `Tasks.job`.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Tasks
    >>> with coterie.connect("memory:") as client:
    ...     job = Tasks("numbers", client).task(abs).enqueue(-1)
    ...     print(job.status(), job.cancel(), job.status())
    waiting True canceled
    """

    def __init__(self, store: JobStore, id: str) -> None:
        self.id = id
        self._store = store

    @property
    def later(self) -> R:
        """The job itself, typed as its result, so that a type checker accepts it among the arguments of `Task.enqueue`.

        Examples
        --------
        >>> import coterie
        >>> from coterie.tasks import Tasks
        >>> with coterie.connect("memory:") as client:
        ...     tasks = Tasks("numbers", client)
        ...     total = tasks.task(sum).enqueue([tasks.task(abs).enqueue(-2).later, 3])
        ...     tasks.drain()
        ...     print(total.result())
        5
        """
        return cast("R", self)

    def status(self) -> JobStatus:
        """Return "waiting", "running", "done", "failed" or "canceled".

        It is "unknown" after `result_ttl`, or if the store had no room to record the job's end.
        """
        return self._store.read(self.id).status

    def info(self) -> JobInfo:
        """Return the job's task, arguments, status, tries, times, progress and last error."""
        [job] = self._store.read_details([self.id])
        return info_of(self._store, job._replace(id=self.id))

    async def ainfo(self) -> JobInfo:
        """Do as `info` does, without blocking the event loop."""
        return await in_thread(self.info)

    def result(self, timeout: float | timedelta | None = None) -> R:
        """Wait until the job has ended, and return its result.

        Raises
        ------
        TaskError
            If the job has failed in all its tries, was canceled or is unknown, or if its result cannot be stored, or cannot
            be rebuilt in this process.
        TimeoutError
            If the job has not ended within `timeout` seconds.
        Fail
            In a job, if the workers could deadlock: for a job of its queue that it has enqueued or that has not ended, and
            under `Tasks.drain` for any job that has not ended. The calling job then fails, even if it catches this.
        """
        limit = wait_timeout(timeout)
        if self._store.waits_for_commit:
            self._release()
        if (run := self._endangered_run()) is not None and limit != 0:
            self._refuse_to_wait(run)
        return self._result_in(waiting.wait_for_end(self._store.producer().machine, self.id, limit))

    async def aresult(self, timeout: float | timedelta | None = None) -> R:  # noqa: ASYNC109 - as in `result`
        """Do as `result` does, without blocking the event loop. Canceling the wait leaves the job as it is."""
        limit = wait_timeout(timeout)
        if self._store.waits_for_commit and framework.chooses_threads():
            await framework.to_async(self._release)()
        if (run := self._endangered_run()) is not None and limit != 0:
            await in_thread(functools.partial(self._refuse_to_wait, run))
        from coterie.tasks._program.event_loops import (
            wait_for_end,  # the client for event loops is slow to import
        )

        return self._result_in(await wait_for_end(self._store, self.id, limit))

    def _result_in(self, state: JobState) -> R:
        # A caller that does not know a new field cannot miss it.
        return cast("R", result_of(self.id, state, functools.partial(self._store.rebuild, may_drop=True)))

    def _release(self) -> None:
        """End the holds of this thread's transaction, or it would wait for itself. The job may need the others."""
        if (holds := transaction_holds()) and holds.is_held(self.id):
            holds.release_all()

    def _endangered_run(self) -> Run | None:
        """Return the calling try, if its wait could keep this job from running."""
        run = current_run()
        return run if run is not None and (run.host.is_drained or is_in_queue(self, run.store)) else None

    def _refuse_to_wait(self, run: Run) -> None:
        # For a child, the answer must not depend on whether a slot happened to be free.
        is_child = self.id in run.children and is_in_queue(self, run.store)
        if is_child or self.status() in ("waiting", "running"):
            run.violation = Fail(
                f"a job cannot wait for the job {self.id}, because the workers could deadlock: pass that job as an "
                "argument, and return the new job, as in `return merge.enqueue(parts)`"
            )
            raise run.violation

    def cancel(self, *, running: bool = False) -> bool:
        """Cancel the job if it is waiting, and return whether it is canceled.

        That also cancels the jobs that depend on it, and the job that it has returned, unless that one has absorbed a
        duplicate. No handler runs for any of them.

        With `running`, a running job is stopped as its time limit would stop it, and ends as canceled. Until its worker has
        done so, which usually takes less than a second, its status is still "running". Under `Tasks.drain` and in a
        simulated test, its function runs to its end.
        """
        if (is_canceled := self._store.cancel(self.id, running)) and (run := current_run()) is not None:
            run.note_canceled(self.id)
        return is_canceled

    async def acancel(self, *, running: bool = False) -> bool:
        """Do as `cancel` does, without blocking the event loop."""
        return await in_thread(functools.partial(self.cancel, running=running))

    def retry(self) -> bool:
        """Enqueue a failed job again, with the same id and all its tries. Return False if the job has not failed.

        The jobs that have failed because they depend on it wait for it again. If it has itself failed because of other
        jobs, among its arguments or returned, those are retried too.
        """
        return bool(self._store.change(Retry(self.id))[0].changed)

    async def aretry(self) -> bool:
        """Do as `retry` does, without blocking the event loop."""
        return await in_thread(self.retry)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Job) and other.id == self.id and is_in_queue(other, self._store)

    def __hash__(self) -> int:
        return hash(self.id)

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self._store!r}>"


JobStore.job_type = Job
