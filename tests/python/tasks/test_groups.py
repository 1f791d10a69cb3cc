"""Who runs what: groups take turns and have their own limits, and a worker may choose its tasks."""

import time
from uuid import UUID

import pytest

import coterie
from coterie.tasks import Tasks, current_job
from coterie.tasks._worker.taking import Taker
from support.tasks.graphs import keys_left
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually


@pytest.fixture
def tasks():
    with coterie.connect("memory:") as client:
        yield Tasks("shop", client)


def test_another_tenant_starts_next_behind_a_backlog_and_groups_leave_no_keys(tasks):
    order = []

    @tasks.task
    def work(tenant):
        order.append(tenant)
        if len(order) == 3:
            work.options(group=UUID(int=1)).enqueue("small")
            work.options(priority=1, group="a/é").enqueue("late")

    work.options(group=7).enqueue_many([("large",)] * 300)
    tasks.drain()
    assert (order.index("small"), order[-1], keys_left(tasks)) == (3, "late", [])


def test_a_rate_counts_for_each_group_and_is_shared_by_its_key(tasks):
    call = tasks.task(abs, rate=2, per=3600, rate_name="partner", per_group=True)
    assert tasks.client.rate_limit("partner", 2, per=3600).try_acquire("b/2")
    jobs = [call.options(group=group).enqueue_many(zip(range(3))) for group in ("a", "b/2", None)]
    tasks.work(burst=True)
    assert [[job.status() for job in own].count("done") for own in jobs] == [2, 1, 2]
    with tasks._store.worker_queue() as worker:
        assert (Taker(worker).exchange((), 1)[1], tasks.counts()["abs"].waits_for) == ([], {"rate": 4})
    tasks.drain()
    assert keys_left(tasks) == []


def test_a_worker_wakes_up_when_a_group_has_room_again_and_keeps_its_concurrency(shop):
    shop.write("""
        tasks.task(lambda: time.time(), name="rated", rate=1, per=0.3, per_group=True)
        tasks.task(lambda group: (note(group), wait_for("go")), name="held", concurrency=1, per_group=True)
    """)
    rated, held = (shop.tasks.task(lambda *_: None, name=name) for name in ("rated", "held"))
    jobs = [held.options(group=group).enqueue(group) for group in "aaabb"]
    clocks = rated.options(group="a").enqueue_many([()] * 3)
    shop.start("--concurrency=8", "--processes=1")
    times = [job.result(TIMEOUT) for job in clocks]
    eventually(lambda: sorted(shop.read().split()) == ["a", "b"])
    assert (times[2] - times[1] > 0.1, shop.tasks.counts()["held"].waits_for) == (True, {"concurrency": 3})
    (shop.directory / "go").touch()
    eventually(lambda: {job.status() for job in jobs} == {"done"})


def test_each_group_has_its_own_keys_and_a_job_knows_its_group(tasks):
    task = tasks.task(lambda: current_job().group).options(key="sync")
    jobs = [task.options(group=group).enqueue() for group in (7, "b", None, "7")]
    tasks.drain()
    assert ([job.result(timeout=0) for job in jobs], len({*jobs})) == (["7", "b", None, "7"], 3)


def test_wrong_groups_are_refused(tasks):
    with pytest.raises(coterie.ConfigError, match="per_group=True but no limit"):
        tasks.task(abs, per_group=True)
    task = tasks.task(abs)
    for group in ["é" * 129, "\udcff", 1.5]:
        with pytest.raises((coterie.ConfigError, TypeError), match="group"):
            task.options(group=group)


@pytest.mark.slow
def test_the_steps_of_a_chain_run_on_the_workers_that_choose_them(shop):
    shop.write("""
        for name in ["fetch", "render", "publish"]:
            tasks.task(lambda *_: note(current_job().task), name=name)
        broken = tasks.task(lambda: 1 / 0, name="broken", tries=1, every=3600)
        broken.on_failure(lambda _: note("handler"))
        other = Tasks("other")
        other.task(lambda: note("other"), name="tick", every=3600)
    """)
    shop.enqueue("publish", shop.enqueue("render", shop.enqueue("fetch")))
    shop.burst("--exclude=render", "--exclude=broken", "--exclude=tick")
    assert (shop.read().split(), "told not to run 'render'" in shop.read("log")) == (["fetch"], True)
    shop.burst("--only=render", "--only=broken")
    assert sorted(shop.read().split()) == ["fetch", "handler", "render"]
    assert shop.start("--only=rendr").wait(TIMEOUT) != 0
    assert "no task is named 'rendr': choose among broken" in shop.read("log")


def test_a_job_of_another_queue_is_refused_with_that_remedy(tasks):
    job = Tasks("videos", tasks.client).task(abs).enqueue(time.time())
    with pytest.raises(coterie.ConfigError, match="--only TASK"):
        tasks.task(abs).enqueue(job)
