"""A task's rate limit holds over all workers, and the jobs that wait for it cost little and delay nobody."""

import functools
import time
from datetime import timedelta

import pytest

import coterie
import coterie.testing
from coterie.tasks import Tasks, current_job
from support.cluster.runners import any_runner_fixture  # noqa: F401 - a fixture
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT

calm = coterie.testing.actors(seeds=[0], faults=[], shrink=0)


@pytest.fixture
def tasks(any_runner):  # noqa: ARG001 - needed for its effect
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client)


def shortest_window(times, jobs):
    times = sorted(times)
    return min(last - first for first, last in zip(times, times[jobs - 1 :], strict=False))


def test_a_drain_does_not_wait_for_turns_and_takes_none(tasks):
    call = tasks.task(rate=1, per=timedelta(days=1))(abs)
    jobs = [call.enqueue(-number) for number in range(3)]
    tasks.drain()
    assert [job.result(0) for job in jobs] == [0, 1, 2]
    jobs = [call.enqueue(number) for number in range(3)]
    tasks.work(burst=True)
    assert [job.status() for job in jobs] == ["done", "waiting", "waiting"]
    tasks.drain()
    assert [job.status() for job in jobs] == ["done"] * 3


@pytest.mark.parametrize(
    "settings",
    [{"rate": 5}, {"per": 5}, {"rate": 0, "per": 1}, {"rate": 1, "per": 0}, {"rate": 1, "per": 1e300}],
)
def test_a_wrong_limit_is_refused_when_the_task_is_defined(tasks, settings):
    with pytest.raises(coterie.ConfigError, match=r"rate|per"):
        tasks.task(abs, **settings)


def test_a_job_that_waits_for_its_turn_is_an_ordinary_waiting_job(tasks):
    call = tasks.task(abs, rate=1, per=3600)
    call.enqueue(0)
    job = call.options(key="k").enqueue(1)
    tasks.work(burst=True)
    assert (job.status(), tasks.queue.counts()["waiting"]) == ("waiting", 1)
    assert call.options(key="k").enqueue(1).id == job.id
    assert job.cancel()


def test_jobs_that_wait_run_when_their_limit_is_removed(tasks):
    call = tasks.task(abs, rate=1, per=3600)
    jobs = [call.enqueue(number) for number in range(3)]
    tasks.work(burst=True)
    deployed = Tasks("shop", tasks.client)
    deployed.task(abs)
    deployed.work(burst=True)
    assert [job.result(0) for job in jobs] == [0, 1, 2]


def test_tasks_and_a_client_share_a_named_limit(tasks):
    calls = [tasks.task(abs, name=name, rate=4, per=3600, rate_name="partner") for name in "ab"]
    limit = tasks.client.rate_limit("partner", 4, per=3600)
    assert limit.try_acquire()
    jobs = [call.enqueue(number) for number in range(3) for call in calls]
    tasks.work(burst=True)
    assert [job.status() for job in jobs] == ["done"] * 3 + ["waiting"] * 3
    assert not limit.try_acquire()


@pytest.mark.slow
def test_a_worker_that_may_not_use_its_rate_limit_names_the_key_and_runs_other_tasks(caplog):
    with coterie.Cluster(1) as cluster, cluster.connect(timeout=30) as admin:
        admin.roles.enable()
        admin.roles.grant(
            "ann", read="coterie/queue/shop/", write="coterie/queue/shop/", lock="coterie/lease/"
        )
        secret = coterie._coterie.named_secret("ann", "coterie", cluster.secret).encode()
        with coterie.connect(cluster.url, secret=secret, timeout=30) as client:
            tasks = Tasks("shop", client)
            jobs = [tasks.task(abs, rate=5, per=1).enqueue(1), tasks.task(repr).enqueue(1)]
            tasks.work(burst=True, concurrency=1)
            assert [job.status() for job in jobs] == ["waiting", "done"]
    assert "may not write 'coterie/rate_limits/tasks.shop/1000/abs'" in caplog.text


def test_a_named_limit_needs_a_rate_and_one_period(tasks):
    with pytest.raises(coterie.ConfigError, match="add rate= and per="):
        tasks.task(abs, rate_name="partner")
    tasks.task(abs, rate=1, per=60, rate_name="partner")
    with pytest.raises(coterie.ConfigError, match="the same per="):
        tasks.task(repr, rate=1, per=1, rate_name="partner")


@pytest.mark.slow
def test_a_backlog_that_waits_for_its_turns_is_not_written(tasks):
    call = tasks.task(abs, rate=2, per=3600)
    for number in range(2000):
        call.enqueue(number)
    other = tasks.task(repr).enqueue(1)
    before = tasks.client.status().revision
    tasks.work(burst=True)
    after = tasks.client.status().revision
    assert (other.result(0), tasks.queue.qsize()) == ("1", 1998)
    assert after - before < 20
    tasks.work(burst=True)
    assert {entry.version for entry in tasks.client.kv.range("coterie/queue/shop/live/item/")} == {1}


@pytest.mark.slow
def test_jobs_start_at_the_rate_in_the_order_of_the_queue_and_canceled_ones_leave_no_gap():
    tasks = Tasks("shop")
    starts = []

    @tasks.task(rate=1, per=10, tries=1)
    def call(name):
        starts.append((name, current_job().try_number))

    @calm
    def test(world):
        starts.clear()
        jobs = [call.enqueue(name) for name in "abcde"]
        world.start(tasks.work, daemon=True)
        time.sleep(5)
        assert jobs[2].cancel()
        call.options(priority=-1).enqueue("!")
        call.enqueue("f").result()
        assert starts == [(name, 1) for name in "a!bdef"]
        assert world.now == pytest.approx(50, abs=3)

    test()


@pytest.mark.slow
def test_workers_that_compete_for_jobs_waste_no_turn():
    tasks = Tasks("shop")
    call = tasks.task(abs, rate=6, per=600)

    @calm
    def test(world):
        for _ in range(3):
            world.start(tasks.work, daemon=True)
        for number in range(6):
            time.sleep(1)
            assert call.enqueue(number).result(5) == number

    test()


@pytest.mark.slow
def test_retries_need_a_turn_too():
    tasks = Tasks("shop", retry_delays=[0])
    times = []

    @tasks.task(rate=2, per=10)
    def fail():
        times.append(time.time())
        raise OSError

    @calm
    def test(world):
        times.clear()
        world.start(functools.partial(tasks.work, concurrency=2), daemon=True)
        with pytest.raises(coterie.TaskError):
            fail.enqueue().result()
        assert len(times) == 5
        assert shortest_window(times, 3) > 9.9

    test()


@pytest.mark.slow
def test_turns_are_not_saved_up_while_all_slots_are_busy():
    tasks = Tasks("shop")
    times = []
    call = tasks.task(lambda: times.append(time.time()), name="call", rate=2, per=2)
    block = tasks.task(lambda: time.sleep(10), name="block")

    @calm
    def test(world):
        times.clear()
        jobs = [call.enqueue() for _ in range(10)]
        block.enqueue()
        world.start(tasks.work, daemon=True)
        time.sleep(9)
        jobs[-1].result()
        assert shortest_window(times, 3) > 1.9

    test()


@pytest.mark.slow
@pytest.mark.ci
def test_the_limit_holds_over_real_workers_and_outlasts_the_first(shop):
    shop.write("""
        @tasks.task(rate=10, per=1, tries=1)
        def call():
            return time.time()

        @tasks.task
        def other():
            return time.time()
    """)
    jobs = [shop.enqueue("call") for _ in range(50)]
    other = shop.enqueue("other")
    begin = time.time()
    shop.burst()
    assert (other.status(), jobs[-1].status()) == ("done", "waiting")
    shop.start("--concurrency=2")
    shop.start("--concurrency=8", "--processes=1")
    times = sorted(job.result(TIMEOUT) for job in jobs)
    # A job reads the clock some time after it got its turn, so only the distance from the beginning is certain.
    assert all(moment - begin >= number // 10 for number, moment in enumerate(times))
    assert times[-1] - times[10] > 2


@pytest.mark.slow
def test_a_job_that_starts_again_after_a_crash_of_its_shared_process_needs_a_turn(shop):
    shop.write("""
        @tasks.task(rate=2, per=2)
        def call(crashes):
            if pathlib.Path("crashed").exists():
                return time.time()
            if crashes:
                wait_for("started")
                pathlib.Path("crashed").touch()
                os._exit(1)
            pathlib.Path("started").touch()
            wait_for("never")
    """)
    jobs = [shop.enqueue("call", crashes) for crashes in (False, True)]
    shop.start("--concurrency=2", "--processes=1")
    again = min(job.result(TIMEOUT) for job in jobs)
    assert again - (shop.directory / "started").stat().st_mtime > 1.5
