"""A task's rate limit holds over all workers, and the jobs that wait for it cost little and delay nobody."""

import functools
import time
from datetime import timedelta

import pytest

import coterie
import coterie.testing
from coterie.tasks import Tasks, current_job
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually

calm = coterie.testing.actors(seeds=[0], faults=[], shrink=0)


@pytest.fixture
def tasks():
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
    assert not tasks.client.kv.count("coterie/queue/shop/parked/")


@pytest.mark.slow
def test_a_backlog_is_parked_in_batches_and_then_left_alone(tasks):
    call = tasks.task(abs, rate=2, per=3600)
    for number in range(2000):
        call.enqueue(number)
    other = tasks.task(repr).enqueue(1)
    before = tasks.client.status().revision
    tasks.work(burst=True)
    after = tasks.client.status().revision
    assert (other.result(0), tasks.queue.qsize()) == ("1", 1998)
    assert after - before < 100
    tasks.work(burst=True)
    assert {entry.version for entry in tasks.client.kv.range("coterie/queue/shop/live/item/")} <= {2, 3}


@pytest.mark.slow
def test_large_jobs_are_parked_and_released(tasks):
    size = tasks.task(len, rate=1, per=3600)
    jobs = [size.enqueue("x" * 400_000) for _ in range(20)]
    tasks.work(burst=True)
    size.resume()
    tasks.drain()
    assert {job.result(0) for job in jobs} == {400_000}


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
        # Only one round of jobs was released, which is one more write than taking and parking a job.
        versions = sorted(entry.version for entry in tasks.client.kv.range("coterie/queue/shop/live/item/"))
        assert versions[1:] == [3] * 6 + [4] * 2
        jobs[-1].result()
        assert shortest_window(times, 3) > 1.9

    test()


@pytest.mark.slow
@pytest.mark.ci
def test_the_limit_holds_over_real_workers_and_outlasts_the_one_that_parked_the_jobs(shop):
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
    eventually(lambda: not shop.member.kv.count("coterie/queue/shop/parked/"))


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
