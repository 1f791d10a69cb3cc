"""Jobs that several callers or tries have enqueued: the children of a later try, and jobs that absorb duplicates."""

import time

import pytest

import coterie
from coterie.tasks import Fail, Tasks, current_job
from support.cluster.runners import any_runner_fixture  # noqa: F401 - a fixture
from support.tasks.graphs import keys_left


@pytest.fixture
def tasks(any_runner):  # noqa: ARG001 - needed for its effect
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client)


@pytest.fixture(params=["shop", "other"])
def home(request, tasks):
    """The tasks of the children, in the queue of their parent or in another one."""
    return tasks if request.param == "shop" else Tasks("other", tasks.client)


def fail_first_try():
    if current_job().try_number == 1:
        raise ConnectionError


def test_a_later_try_replaces_a_child_that_it_has_canceled(tasks, home):
    sent, reminders = [], []
    remind = home.task(lambda: sent.append(1), name="remind")

    @tasks.task
    def book():
        for reminder in reminders:
            reminder.cancel()
        reminders.append(remind.options(delay=3600).enqueue())
        fail_first_try()

    book.enqueue()
    tasks.drain()
    home.drain()
    assert (sent, [job.status() for job in reminders]) == ([1], ["canceled", "done"])


@pytest.mark.parametrize(("tries", "runs"), [(5, 2), (1, 1)])
def test_a_child_with_a_key_follows_only_its_key_unless_it_has_one_try(tasks, tries, runs):
    calls = []
    refresh = tasks.task(lambda: calls.append(1), name="refresh", priority=-1, tries=tries)
    tasks.task(lambda: refresh.options(key="all").enqueue() and fail_first_try(), name="parent").enqueue()
    tasks.drain()
    assert (len(calls), keys_left(tasks)) == (runs, [])


@pytest.mark.parametrize(("tries", "runs"), [(5, 2), (1, 1)])
def test_a_retry_by_hand_repeats_the_finished_children_unless_they_have_one_try(tasks, home, tries, runs):
    calls, errors = [], [Fail("down")]
    child = home.task(lambda: calls.append(1), name="child", tries=tries)

    @tasks.task
    def parent():
        child.enqueue()
        if errors:
            raise errors.pop()

    job = parent.enqueue()
    for _ in range(2):
        tasks.drain()
        home.drain()
        job.retry()
    assert (job.status(), len(calls), keys_left(tasks)) == ("done", runs, [])


@pytest.mark.parametrize("key", [None, "price"])
@pytest.mark.parametrize("error", [Fail("down"), OSError()])
def test_a_child_with_one_try_is_not_repeated_because_its_arguments_are(tasks, home, key, error):
    charges, errors = [], [error]
    price = home.task(abs, priority=-1)
    charge = home.task(lambda cents: charges.append(cents), name="charge", tries=1, priority=-1)  # noqa: PLW0108

    @tasks.task
    def parent():
        first = (price.options(key=key) if key else price).enqueue(-7)
        charge.enqueue(price.enqueue(first))
        if errors:
            raise errors.pop()

    job = parent.enqueue()
    for _ in range(2):
        tasks.drain()
        home.drain()
        job.retry()
    assert (job.status(), charges, keys_left(tasks), keys_left(home)) == ("done", [7], [], [])


def test_a_retry_by_hand_finds_a_child_that_still_waits(tasks, home):
    children, errors = [], [Fail("down")]
    child = home.task(abs)
    child.pause()

    @tasks.task
    def parent():
        children.append(child.enqueue(1))
        if errors:
            raise errors.pop()

    job = parent.enqueue()
    tasks.drain()
    job.retry()
    tasks.drain()
    assert children == [children[0]] * 2


def test_a_later_try_replaces_a_child_that_has_expired(tasks):
    child = tasks.task(abs, priority=-1)
    children = []

    @tasks.task
    def parent():
        children.append(child.options(expires=3600 if children else 0.01).enqueue(-1))
        time.sleep(0.02)
        fail_first_try()

    parent.enqueue()
    tasks.drain()
    assert [job.status() for job in children] == ["canceled", "done"]


@pytest.mark.parametrize("expires", [3600, None])
def test_a_job_that_absorbs_another_has_the_later_expiry(tasks, expires):
    sync = tasks.task(abs).options(key="ann")
    sync.options(expires=0.2).enqueue(-1)
    second = (sync.options(expires=expires) if expires else sync).enqueue(-1)
    assert sync.options(expires=0.001).enqueue(-1) == second
    time.sleep(0.21)
    tasks.drain()
    assert second.result(timeout=0) == 1


def test_a_job_that_has_absorbed_another_outlives_a_job_that_has_returned_it(tasks):
    rebuild = tasks.task(abs)
    edit = tasks.task(lambda _: rebuild.options(key="index").enqueue(-1), name="edit")
    rebuild.pause()
    first, second = edit.enqueue_many(zip(["ann", "bob"]))
    tasks.drain()
    assert first.cancel()
    rebuild.resume()
    tasks.drain()
    assert (first.status(), second.result(timeout=0), keys_left(tasks)) == ("canceled", 1, [])
