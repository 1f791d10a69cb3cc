"""How many synced writes a change of a job takes."""

import contextlib

import pytest

import coterie
from coterie.tasks import Tasks
from coterie.tasks._process.running import Outcome
from support.tasks.tries import begin, settler_of


@pytest.fixture
def tasks(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        yield Tasks("shop", member, ttl=600)


@contextlib.contextmanager
def writes(tasks, count):
    before = tasks.client.status()
    yield
    after = tasks.client.status()
    assert after.revision - before.revision == count
    # No further command has changed nothing. The leader may log its time with each command, in the same sync.
    assert after.committed - before.committed <= 2 * count


@contextlib.contextmanager
def worker_of(tasks):
    """Provide a function that takes a job, and returns a function that ends it."""
    with tasks._store.worker_queue() as queue:
        settler = settler_of(tasks, queue)

        def take():
            current = begin(settler, queue.get(timeout=0))
            current.note_start(current.attempt.task, 5)
            return lambda outcome: settler.settle([(current, outcome)])

        yield take


def test_a_failure_with_its_handler_and_its_dependents_is_one_write(tasks):
    task = tasks.task(abs)
    task.on_failure(print)
    first = task.enqueue(1)
    last = task.enqueue(task.enqueue(first))
    with worker_of(tasks) as take:
        end = take()
        with writes(tasks, 1):
            end(Outcome("given up", "declined"))
    assert (last.status(), tasks.counts()["abs.on_failure"].waiting) == ("failed", 3)


def test_a_cancellation_with_its_dependents_is_one_write(tasks):
    task = tasks.task(abs)
    first = task.enqueue(1)
    task.enqueue_many(zip(task.enqueue_many([(first,)] * 100)))
    with writes(tasks, 1):
        assert first.cancel()
    assert tasks.queue.qsize() == 0


def test_a_retry_with_its_dependents_is_one_write(tasks):
    first = tasks.task(divmod, tries=1).enqueue(1, 0)
    tasks.task(abs).enqueue_many([(first,)] * 100)
    tasks.drain()
    with writes(tasks, 1):
        assert first.retry()
    assert tasks.queue.counts() == {"waiting": 101, "running": 0, "failed": 0}


def test_a_returned_job_adds_only_the_write_that_enqueues_it(tasks):
    task = tasks.task(abs)
    job = task.enqueue(1)
    with worker_of(tasks) as take:
        end = take()
        with writes(tasks, 2):
            end(Outcome("done", returned=task.enqueue(2).id))
        end = take()
        with writes(tasks, 1):
            end(Outcome("done", result=b"2"))
    assert (job.result(timeout=0), tasks.queue.qsize()) == (2, 0)
