"""Mirrors, leases, services, queues, counters, barriers and shared results, in threads and in killed processes."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
import pickle
import queue
import signal
import subprocess
import sys
import textwrap
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from programs import read_program, run_python
from waiting import eventually, suspend

import coterie
import coterie.aio
from coterie.balance import Healthy, RoundRobin, Trusted
from coterie.client import Client, WorkItem

Connect = Callable[[], Client]


@pytest.fixture
def name() -> str:
    """A name that no other test uses."""
    return f"test-{uuid.uuid4()}"


@contextlib.contextmanager
def program(cluster: coterie.Cluster, code: str) -> Iterator[subprocess.Popen[str]]:
    """Run a program with a `client` in another process, up to its first line of output."""
    code = f"""
import coterie, time
with coterie.connect({cluster.url!r}, secret={cluster.secret!r}, timeout=20) as client:
{textwrap.indent(textwrap.dedent(code), "    ")}
"""
    with subprocess.Popen([sys.executable, "-uc", code], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


# ── Mirrors ─────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_a_mirror_shows_what_the_store_has(connect: Connect) -> None:
    client = connect()
    client.kv.update({"prices/tea": "3", "prices/rum": "9", "other": "x"})
    prices = client.mirror("prices/")
    assert dict(prices) == {"tea": b"3", "rum": b"9"}
    change = (
        client.kv.transaction().delete("prices/rum").put("prices/tea", "4").put("prices/milk", "1").commit()
    )
    prices.wait(change.revision)
    assert (prices["tea"], prices.get("rum"), "milk" in prices, len(prices)) == (b"4", None, True, 2)
    assert sorted(prices.items()) == [("milk", b"1"), ("tea", b"4")]
    assert prices.revision >= change.revision
    assert client.mirror(b"prices/")[b"tea"] == b"4"


def test_a_mirror_reaches_revisions_that_have_changed_other_keys(connect: Connect) -> None:
    client = connect()
    prices = client.mirror("prices/")
    revision = client.kv.put("elsewhere", "x")
    prices.wait(revision)
    with pytest.raises(coterie.UnavailableError, match="still at revision"):
        prices.wait(revision + 1, timeout=0.1)


def test_a_mirror_of_a_closed_client_is_not_read(connect: Connect) -> None:
    client = connect()
    client.kv["a"] = "1"
    mirror = client.mirror("")
    client.close()
    eventually(lambda: "stopped" in repr(mirror))
    for read in (
        lambda: mirror["a"],
        lambda: mirror.get("b"),
        lambda: len(mirror),
        lambda: "a" in mirror,
        mirror.copy,
    ):
        with pytest.raises(coterie.StoppedError):
            read()


def test_a_mirror_that_nobody_uses_stops_following(connect: Connect) -> None:
    client = connect()
    before = threading.active_count()
    for _ in range(10):
        client.mirror("")
    client.kv["a"] = "1"
    eventually(lambda: threading.active_count() <= before)


@pytest.mark.slow
def test_a_mirror_follows_the_cluster_through_the_loss_of_its_leader() -> None:
    with coterie.Cluster(3) as cluster, cluster.connect(timeout=20) as client:
        mirror = client.mirror("numbers/")
        for number in range(300):
            if number == 100:
                cluster.kill(cluster.leader)
            revision = client.kv.put(f"numbers/{number}", str(number))
        mirror.wait(revision, timeout=20)
        assert mirror == {str(number): str(number).encode() for number in range(300)}


# ── Leases and services ─────────────────────────────────────────────────────────────────────────────────────────────


def test_the_keys_of_a_lease_vanish_with_it_but_not_those_that_another_has_set(connect: Connect) -> None:
    client = connect()
    with client.lease(5) as lease:
        lease.put("mine", "1")
        lease.put("taken", "1")
        client.kv["taken"] = "2"
        assert client.kv["mine"] == b"1"
    assert (client.kv.get("mine"), client.kv["taken"]) == (None, b"2")


@pytest.mark.slow
def test_keys_vanish_when_the_process_of_their_lease_is_killed(cluster: coterie.Cluster, name: str) -> None:
    with cluster.connect() as client:
        code = f"""
            lease = client.lease(60)
            lease.put({name!r}, "up")
            print("ready")
            time.sleep(60)
        """
        with program(cluster, code) as process:
            assert client.kv[name] == b"up"
            process.kill()
            eventually(lambda: client.kv.get(name) is None)


def test_balancers_follow_a_service(connect: Connect) -> None:
    web, other = connect().service("web"), connect().service("web")
    web.register("a:80")
    plain, layered = (
        RoundRobin(web),
        Healthy(Trusted(RoundRobin(other), require={"tls": True}, labels=lambda _: {"tls": True})),
    )
    for balancer in (plain, layered):
        eventually(lambda balancer=balancer: balancer.backends == ["a:80"])  # type: ignore[misc]
    other.register("b:80")
    for balancer in (plain, layered):
        eventually(lambda balancer=balancer: balancer.backends == ["a:80", "b:80"])  # type: ignore[misc]
        assert {balancer.pick(), balancer.pick()} == {"a:80", "b:80"}
    web.unregister("a:80")
    plain.add("local")
    for balancer in (plain, layered):
        eventually(lambda balancer=balancer: "a:80" not in balancer.backends)  # type: ignore[misc]
    assert plain.backends == ["b:80", "local"], "a backend of the program's own must stay"
    assert list(web) == ["b:80"]
    with pytest.raises(coterie.RequestError, match="was not registered"):
        web.unregister("b:80")


def test_a_service_goes_on_when_a_function_of_the_program_fails(
    connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    web = connect().service("web")

    def labels(address: str) -> dict[str, bool]:
        if address == "b:80":
            sys.exit("no labels")
        return {"tls": True}

    balancer = Trusted(RoundRobin(web), require={"tls": True}, labels=labels)
    for address in ("a:80", "b:80", "c:80"):
        web.register(address)
    assert list(web) == ["a:80", "b:80", "c:80"]
    assert {balancer.pick() for _ in range(4)} == {"a:80", "c:80"}
    assert "a balancer does not follow the service 'web': 'b:80'" in caplog.text


def test_copying_a_recipe_gives_a_static_copy_or_is_refused(connect: Connect) -> None:
    client = connect()
    client.kv["a"] = "1"
    mirror, jobs = client.mirror(""), client.queue("jobs")
    copies = copy.copy(mirror), copy.deepcopy(mirror)
    mirror.wait(client.kv.put("a", "2"))
    assert copies == ({"a": b"1"}, {"a": b"1"})
    jobs.put("job")
    with jobs.get(timeout=5) as job:
        for thing in (jobs, job, client.service("web")):
            for function in (copy.copy, copy.deepcopy, pickle.dumps):
                with pytest.raises(TypeError, match="cannot be copied or pickled"):
                    function(thing)


@pytest.mark.slow
def test_the_address_of_a_killed_process_leaves_the_list(cluster: coterie.Cluster, name: str) -> None:
    code = f"""
        client.service({name!r}).register("killed:80")
        print("ready")
        time.sleep(60)
    """
    with cluster.connect() as client:
        web = client.service(name)
        web.register("here:80")
        with program(cluster, code) as process:
            eventually(lambda: list(web) == ["here:80", "killed:80"])
            process.kill()
            eventually(lambda: list(web) == ["here:80"])


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_stopped_process_leaves_the_list_and_comes_back_when_it_goes_on(
    cluster: coterie.Cluster, name: str
) -> None:
    code = f"""
        client.service({name!r}, ttl=1).register("stopped:80")
        print("ready")
        time.sleep(60)
    """
    with cluster.connect() as client:
        web = client.service(name)
        with program(cluster, code) as process:
            eventually(lambda: list(web) == ["stopped:80"])
            suspend(process.pid)
            eventually(lambda: not list(web))
            process.send_signal(signal.SIGCONT)
            eventually(lambda: list(web) == ["stopped:80"])


# ── Queues ──────────────────────────────────────────────────────────────────────────────────────────────────────────


def take(jobs: Any, timeout: float = 20) -> bytes:
    with jobs.get(timeout=timeout) as job:
        value: bytes = job.value
        return value


def test_one_consumer_gets_items_in_order(connect: Connect) -> None:
    jobs, producer = connect().queue("jobs"), connect().queue("jobs")
    producer.put("late", delay=0.3)
    for number in range(5):
        producer.put(str(number), priority=0 if number < 4 else -1)
    assert [take(jobs) for _ in range(5)] == [b"4", b"0", b"1", b"2", b"3"]
    with pytest.raises(queue.Empty):
        jobs.get(timeout=0)
    assert jobs.qsize() == 1
    assert take(jobs) == b"late"
    assert jobs.qsize() == 0


def test_an_item_whose_block_fails_comes_again_and_then_is_a_failure(connect: Connect) -> None:
    jobs = connect().queue("jobs", tries=3)
    jobs.put("poison")
    jobs.put("fine")
    for tries in (1, 2, 3):
        job = jobs.get(timeout=5)
        assert (job.value, job.tries) == (b"poison", tries)
        with pytest.raises(ZeroDivisionError), job:
            _ = 1 / 0
    assert take(jobs) == b"fine"
    assert jobs.failures() == [b"poison"]
    assert jobs.retry_failures() == 1
    assert jobs.failures() == []
    assert take(jobs) == b"poison"


def test_an_item_that_is_taken_without_with_comes_again(connect: Connect, caplog) -> None:
    jobs = connect().queue("jobs")
    jobs.put("job")
    job = jobs.get(timeout=5)
    with pytest.warns(ResourceWarning, match="neither done nor given back"):
        del job
    assert "an item of 'jobs' was neither done nor given back" in caplog.text
    with connect().queue("jobs").get(timeout=5) as job:
        assert job.tries == 2
    with pytest.raises(TypeError, match="not dict"):
        jobs.put({"to": "ann"})


def test_an_item_can_be_ended_once_and_inside_its_block(connect: Connect) -> None:
    jobs = connect().queue("jobs")
    jobs.put("a")
    with jobs.get(timeout=5) as job:
        job.give_back()
    with jobs.get(timeout=5) as job:
        assert job.tries == 2
        job.done()
    assert jobs.qsize() == 0
    for again in (job.done, job.give_back, job.__enter__):
        with pytest.raises(coterie.RequestError, match="was already done or given back"):
            again()


@pytest.mark.slow
def test_each_item_goes_to_one_of_many_consumers(connect: Connect) -> None:
    queues = [connect().queue("jobs") for _ in range(8)]
    with ThreadPoolExecutor(16) as threads:
        taken = [
            threads.submit(lambda jobs: [take(jobs) for _ in range(25)], queues[n % 8]) for n in range(16)
        ]
        for number in range(400):
            queues[number % 3].put(str(number))
        values = [value for each in taken for value in each.result()]
    assert sorted(values) == sorted(str(number).encode() for number in range(400))


def test_a_consumer_that_was_cut_off_too_long_learns_that_its_item_went_to_another(connect: Connect) -> None:
    client = connect()
    slow, quick = client.queue("jobs"), connect().queue("jobs")
    slow.put("job")
    job: WorkItem = slow.get()
    [consumer] = [entry.key for entry in client.kv.range("coterie/queue/jobs/live/consumer/")]
    client.kv.delete(consumer)  # what the members do when the lease of the consumer ends
    assert take(quick) == b"job"
    with pytest.raises(coterie.LockLostError, match="went to another consumer"):
        job.done()
    slow.put("next")
    assert take(slow) == b"next"


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_no_item_is_lost_when_consumers_are_killed_and_stopped(cluster: coterie.Cluster, name: str) -> None:
    code = f"""
        jobs = client.queue({name!r}, tries=100, ttl=1)
        print("ready")
        while True:
            with jobs.get() as job:
                client.kv.put({name!r} + "/done/" + job.value.decode(), "")
    """
    with cluster.connect(timeout=20) as client:
        jobs = client.queue(name)
        for number in range(400):
            jobs.put(str(number))
        with contextlib.ExitStack() as stack:
            consumers = [stack.enter_context(program(cluster, code)) for _ in range(3)]
            for number in range(4):
                time.sleep(0.2)
                victim = consumers.pop(0)
                victim.send_signal(signal.SIGKILL if number % 2 else signal.SIGSTOP)
                consumers.append(stack.enter_context(program(cluster, code)))
            eventually(lambda: jobs.qsize() == 0)
        assert client.kv.count(f"{name}/done/") == 400


# ── Counters, barriers and shared results ───────────────────────────────────────────────────────────────────────────


@pytest.mark.slow
def test_many_clients_add_to_a_counter_at_once(connect: Connect) -> None:
    counters = [connect().counter("hits") for _ in range(20)]
    with ThreadPoolExecutor(20) as threads:
        sums = [
            sum_
            for each in threads.map(lambda hits: [hits.add() for _ in range(20)], counters)
            for sum_ in each
        ]
    assert sorted(sums) == list(range(1, 401))
    assert counters[0].add(-400) == 0


def test_a_barrier_opens_again_and_again(connect: Connect) -> None:
    barriers = [connect().barrier("start", 3) for _ in range(3)]
    rounds = []

    def work(number: int) -> None:
        for round_ in range(5):
            barriers[number].wait(timeout=20)
            rounds.append(round_)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(work, range(3)))
    # Nobody begins a round before all have ended the one before the last.
    assert all(later >= earlier - 1 for earlier, later in itertools.pairwise(rounds))
    assert sorted(rounds) == sorted([*range(5)] * 3)


def test_a_participant_that_leaves_a_barrier_does_not_count(connect: Connect) -> None:
    one, other = connect().barrier("start", 2), connect().barrier("start", 2)
    with pytest.raises(coterie.LockTimeoutError, match="1 of 2"):
        one.wait(timeout=0.1)
    with pytest.raises(coterie.LockTimeoutError):
        other.wait(timeout=0.1)
    with ThreadPoolExecutor(2) as threads:
        assert sorted(threads.map(lambda barrier: barrier.wait(timeout=20), (one, other))) == [0, 1]


@pytest.mark.slow
def test_a_barrier_has_one_number_of_parties(connect: Connect) -> None:
    three, two = connect().barrier("start", 3), connect().barrier("start", 2)
    with ThreadPoolExecutor(2) as threads:
        first = threads.submit(three.wait, timeout=1)
        eventually(lambda: bool(three._arrivals.waiting))
        with pytest.raises(coterie.ConfigError, match="waits for 3 parties, not 2"):
            two.wait(timeout=20)
        with pytest.raises(coterie.LockTimeoutError, match="1 of 3"):
            first.result()


def test_functions_of_the_wrong_kind_are_refused_when_they_are_given(connect: Connect) -> None:
    async def work() -> int:
        return 1

    with pytest.raises(coterie.ConfigError, match="use an asyncio client"):
        connect().cached("work", ttl=1)(work)
    with pytest.raises(coterie.ConfigError, match="factory"):
        connect().object("work", work)

    async def main() -> None:
        async with coterie.aio.connect("memory:") as client:
            with pytest.raises(coterie.ConfigError, match="a coroutine function"):
                client.cached("work", ttl=1)(lambda: 1)

    asyncio.run(main())


@pytest.mark.slow
def test_closing_a_client_in_an_event_loop_leaves_no_errors(name: str) -> None:
    code = read_program(__file__, "close_in_event_loop.py")
    assert run(code, name) == (0, "", "")


@pytest.mark.slow
def test_a_killed_process_does_not_count_at_a_barrier(cluster: coterie.Cluster, name: str) -> None:
    code = f"""
        print("ready")
        client.barrier({name!r}, 2).wait()
        print("open")
    """
    arrived = f"coterie/barrier/{name}/arrived/"
    with cluster.connect() as client:
        with program(cluster, code) as process:
            eventually(lambda: client.kv.count(arrived) == 1)
            process.kill()
            eventually(lambda: client.kv.count(arrived) == 0)
        barrier = client.barrier(name, 2)
        with pytest.raises(coterie.LockTimeoutError):
            barrier.wait(timeout=0.2)
        with program(cluster, code) as process:
            assert barrier.wait(timeout=20) in (0, 1)
            assert process.stdout is not None
            assert process.stdout.readline() == "open\n"


def test_one_caller_computes_and_the_others_get_its_result(connect: Connect) -> None:
    computed = []

    def function(connect: Connect) -> Callable[[int], int]:
        @connect().cached("squares", ttl=60)
        def square(number: int) -> int:
            computed.append(number)
            time.sleep(0.05)
            return number**2

        return square  # type: ignore[no-any-return]

    functions = [function(connect) for _ in range(8)]
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(lambda square: square(3), functions)) == [9] * 8
    assert computed == [3]
    assert functions[0](4) == 16
    assert computed == [3, 4]


def test_a_result_is_computed_again_when_it_is_old_and_an_old_one_serves_meanwhile(connect: Connect) -> None:
    client, begun, goes_on = connect(), threading.Event(), threading.Event()
    results = iter([1, 2])

    @client.cached("number", ttl=0.2, stale=60)
    def number() -> int:
        result = next(results)
        if result == 2:
            begun.set()
            assert goes_on.wait(20)
        return result

    assert number() == number() == 1
    time.sleep(0.25)
    with ThreadPoolExecutor(1) as threads:
        fresh = threads.submit(number)
        assert begun.wait(20)
        assert number() == 1
        goes_on.set()
        assert fresh.result() == 2
    assert number() == 2


@pytest.mark.slow
def test_when_the_computing_process_is_killed_another_one_computes(
    cluster: coterie.Cluster, name: str
) -> None:
    code = f"""
        @client.cached({name!r}, ttl=60)
        def work():
            print("ready")
            time.sleep(60)
        work()
    """
    with cluster.connect() as client, program(cluster, code) as process:
        work = client.cached(name, ttl=60)(lambda: "done here")
        with ThreadPoolExecutor(1) as threads:
            result = threads.submit(work)
            time.sleep(0.2)
            assert not result.done()
            process.kill()
            assert result.result(20) == "done here"


@pytest.mark.slow
def test_old_results_that_nobody_asks_for_are_deleted(connect: Connect) -> None:
    client = connect()
    double = client.cached("double", ttl=0.05)(lambda number: 2 * number)
    for number in range(300):
        assert double(number) == 2 * number
        time.sleep(0.001)
    assert client.kv.count("coterie/cached/double/") < 200


def test_the_same_calls_work_in_asyncio(name: str) -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:") as client:
            jobs, barrier = client.queue(name), client.barrier(name, 2)
            hits, web = await client.counter(name), await client.service(name)
            await web.register("a:80")
            balancer = RoundRobin(web)
            assert balancer.pick() == "a:80"

            async def work(number: int) -> bytes:
                async with await jobs.get(timeout=20) as job:
                    await hits.add(number)
                    await barrier.wait(timeout=20)
                    return job.value

            await asyncio.gather(jobs.put("x"), jobs.put("y"))
            assert sorted(await asyncio.gather(work(1), work(2))) == [b"x", b"y"]
            assert hits.value == 3
            with pytest.raises(queue.Empty):
                await jobs.get(timeout=0.01)
            with pytest.raises(coterie.LockTimeoutError):
                await barrier.wait(timeout=0.01)
            await web.unregister("a:80")
            async with asyncio.timeout(20):
                while balancer.backends:
                    await asyncio.sleep(0.001)

    asyncio.run(main())


def run(code: str, *arguments: str) -> tuple[int, str, str]:
    done = run_python("-c", code, *arguments)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.slow
def test_a_program_that_leaves_everything_open_ends_normally() -> None:
    code = """
import coterie
cluster = coterie.Cluster(1); client = cluster.connect()
prices, mirror, hits = client.object("prices", dict), client.mirror(""), client.counter("hits")
web, jobs = client.service("web"), client.queue("jobs")
prices["tea"] = hits.add(); web.register("a:80"); jobs.put("job"); job = jobs.get()
print(prices, job)
"""
    assert run(code) == (0, "<SharedObject 'prices': {'tea': 1}> WorkItem(b'job', tries=1)\n", "")


@pytest.mark.slow
def test_a_daemon_thread_that_waits_ends_silently_with_the_program(
    cluster: coterie.Cluster, name: str
) -> None:
    code = f"""
import coterie, threading, time
client = coterie.connect({cluster.url!r}, secret={cluster.secret!r})
prices = client.object({name!r}, dict)
for wait in (client.queue({name!r}).get, client.barrier({name!r}, 2).wait):
    threading.Thread(target=wait, daemon=True).start()
time.sleep(0.5)
"""
    assert [run(code) for _ in range(3)] == [(0, "", "")] * 3


@pytest.mark.slow
def test_greenlets_share_objects_and_queues() -> None:
    code = """
import warnings
warnings.filterwarnings("ignore", "The global interpreter lock .* module 'gevent")
from gevent import monkey; monkey.patch_all()
import coterie, gevent
with coterie.connect("memory:", timeout=30) as client:
    numbers, jobs = client.object("numbers", set), client.queue("jobs")
    gevent.joinall([gevent.spawn(numbers.add, number) for number in range(20)], raise_error=True)
    gevent.spawn_later(0.05, jobs.put, "job")
    with jobs.get(timeout=30) as job:
        print(len(numbers), job.value)
"""
    assert run(code) == (0, "20 b'job'\n", "")


def test_a_consumer_that_is_interrupted_before_its_answer_can_still_take_the_item(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(consumer: str) -> None:
        ask(consumer)
        raise KeyboardInterrupt

    jobs = connect().queue("jobs", tries=1)
    ask = jobs._consumer._ask
    jobs.put("job")
    with monkeypatch.context() as patch:
        patch.setattr(jobs._consumer, "_ask", interrupt)
        with pytest.raises(KeyboardInterrupt):
            jobs.get(timeout=5)
    assert take(jobs) == b"job"


@pytest.mark.parametrize("kind", ["service", "barrier", "queue"])
def test_a_task_that_is_cancelled_while_it_sets_its_key_leaves_none(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:") as client:
            web, put = await client.service("web"), client._core.put

            async def put_without_answer(*arguments: Any) -> None:
                await put(*arguments)
                raise asyncio.CancelledError

            monkeypatch.setattr(client._core, "put", put_without_answer)
            calls = {
                "service": lambda: web.register("a:80"),
                "barrier": client.barrier("start", 2).wait,
                "queue": client.queue("jobs").get,
            }
            with pytest.raises(asyncio.CancelledError):
                await calls[kind]()
            async with asyncio.timeout(20):
                while await client.kv.count(f"coterie/{kind}/"):
                    await asyncio.sleep(0.001)

    asyncio.run(main())


@pytest.mark.slow
def test_a_lock_that_is_granted_to_a_cancelled_task_is_released() -> None:
    async def main() -> None:
        async with coterie.aio.connect("memory:", timeout=30) as client:
            errors = []

            async def use() -> None:
                try:
                    hold = await client._core.acquire("door", b"", 60, 30, 30)
                    assert hold is not None
                    await hold.release(30)
                except asyncio.CancelledError as error:
                    errors.append(error)  # it refers to the frames of the call

            # In some rounds the lock is granted, and the loop has not heard of it when the task is cancelled.
            for _ in range(200):
                task = asyncio.create_task(use())
                await asyncio.sleep(0)
                task.cancel()
                await task
                async with client.lock("door", ttl=60, timeout=10):
                    assert errors

    asyncio.run(main())
