"""On etcd, and with members of an older format, clients run the commands of a queue under compare-and-swap."""

import contextlib
import os
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.recipes.queues import machines_sync, swapping_sync
from coterie._cluster.recipes.queues.machines_sync import QueueMachine
from coterie._cluster.recipes.queues.messages import (
    RateRule,
    ReadHeld,
    ReadStates,
    ReadStopping,
    Settle,
    Take,
    TaskProfile,
    WorkerProfile,
)
from coterie._cluster.recipes.queues.swapping_sync import SwappingRunner
from support.cluster.runners import run_in_client
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

from .stored_items import PREFIX


@pytest.fixture
def in_client(monkeypatch):
    run_in_client(monkeypatch)


class SpiedCore:
    """A core that calls `before` with the name and the arguments of each request for keys."""

    def __init__(self, core, before):
        self._core, self._before = core, before

    def __getattr__(self, name):
        def call(*arguments):
            self._before(name, arguments)
            return method(*arguments)

        method = getattr(self._core, name)
        return call if name in {"transaction", "range", "watch"} else method


@pytest.fixture
def spy(monkeypatch, in_client):  # noqa: ARG001 - needed for its effect
    """A function that sets the `before` of the runners that are created from then on. It sees no request of its own."""

    def spy(before):
        def unless_nested(*arguments):
            if is_running.acquire(blocking=False):
                try:
                    before(*arguments)
                finally:
                    is_running.release()

        def create(runner, context, prefix):
            initialize(runner, context._replace(core=SpiedCore(context.core, unless_nested)), prefix)

        is_running = threading.Lock()
        monkeypatch.setattr(SwappingRunner, "__init__", create)

    initialize = SwappingRunner.__init__
    return spy


def is_write(name, arguments):
    return name == "transaction" and any(step[0] != "get" for step in arguments[1])


def take(jobs, timeout=TIMEOUT):
    with jobs.get(timeout=timeout) as job:
        return job.value, job.tries


def filled(client, count, **settings):
    jobs = client.queue("jobs", **settings)
    for number in range(count):
        jobs.put(str(number))
    return jobs


def machine_of(client):
    return QueueMachine(context_of(client), PREFIX)


def compact(client):
    client.compact(client.kv.put("later", ""))


# Conflicts


def test_a_consumer_that_loses_a_race_takes_another_item(connect, spy):
    def overtake(*request):
        if is_write(*request) and not taken:
            taken.append(rival.get(timeout=0))

    rival, taken = filled(connect(), 2), []
    spy(overtake)
    assert take(connect().queue("jobs"), 0) == (b"1", 1)
    with taken[0] as job:
        assert (job.value, job.tries) == (b"0", 1)


def test_a_put_that_loses_a_race_for_its_key_adds_nothing(connect, spy):
    rival = connect().queue("jobs")
    spy(lambda *request: is_write(*request) and rival.put("first", key="page"))
    connect().queue("jobs").put("second", key="page")
    assert (rival.qsize(), take(rival)) == (1, (b"first", 1))


def test_a_command_that_keeps_losing_gives_up_without_an_effect(connect, spy):
    def rewrite_the_failure(*request):
        if is_write(*request):
            client.kv[failure.key] = failure.value

    jobs = filled(client := connect(), 1, tries=1)
    jobs.get(timeout=0).give_back()
    [failure] = client.kv.range(PREFIX + b"failed/")
    spy(rewrite_the_failure)
    with (
        coterie.connect(client._url, timeout=0.3) as other,
        pytest.raises(coterie.OverloadedError, match="kept changing"),
    ):
        other.queue("jobs").retry_failures()
    assert jobs.counts() == {"waiting": 0, "running": 0, "failed": 1}


@pytest.mark.slow
@pytest.mark.usefixtures("in_client")
def test_rivals_give_each_try_to_one_of_them_and_retry_each_failure_once(connect):
    def work(jobs):
        tries = []
        while jobs.qsize():
            with contextlib.suppress(queue.Empty), jobs.get(timeout=0.01) as job:
                tries.append((int(job.value), job.tries))
                job.give_back()
        return tries

    filled(connect(), 40)
    rivals = [connect().queue("jobs", tries=2) for _ in range(4)]
    with ThreadPoolExecutor(8) as threads:
        tries = sorted(each for tries in threads.map(work, rivals * 2) for each in tries)
        assert tries == [(value, number) for value in range(40) for number in (1, 2)]
        assert sum(threads.map(lambda jobs: jobs.retry_failures(), rivals)) == 40
    assert rivals[0].counts() == {"waiting": 40, "running": 0, "failed": 0}


# Reading


def test_a_plain_put_is_one_transaction_and_reads_no_key(connect, spy):
    requests = []
    filled(connect(), 3)
    spy(lambda *request: requests.append(request))
    filled(connect(), 2)
    assert [is_write(*request) for request in requests] == [True, True]


def test_the_counts_of_a_queue_without_consumers_need_no_copy(connect, monkeypatch):
    run_in_client(monkeypatch)
    monkeypatch.delattr(SwappingRunner, "_read_queue")
    assert filled(connect(), 3).counts() == {"waiting": 3, "running": 0, "failed": 0}


def test_a_put_with_a_key_reads_only_the_items_with_that_key(connect, spy):
    requests = []
    filled(client := connect(), 3)
    spy(lambda *request: requests.append(request))
    connect().queue("jobs").put("job", key="page")
    assert [name for name, _ in requests] == ["range", "range", "transaction"]
    for _, (start, end, *_) in requests[:2]:
        assert sum(start <= entry.key < end for entry in client.kv.range(PREFIX)) <= 1


@pytest.mark.parametrize("reads", [2, 3, 7])
def test_a_compaction_while_a_consumer_reads_the_queue_loses_no_item(connect, spy, monkeypatch, reads):
    def interfere(name, _):
        if name == "range" and next(numbers) == reads:
            jobs.put("late")
            compact(client)

    monkeypatch.setattr(swapping_sync, "_PAGE", 2)
    jobs, numbers = filled(client := connect(), 5), iter(range(1, 1000))
    spy(interfere)
    consumer = connect().queue("jobs")
    assert [take(consumer, 0)[0] for _ in range(6)] == [b"0", b"1", b"2", b"3", b"4", b"late"]


def test_without_members_constant_compactions_do_not_keep_a_client_from_reading_the_queue(connect, spy):
    with filled(client := connect(), 3).get(timeout=0):
        spy(lambda *_: compact(client))
        context = context_of(client)
        context = context._replace(capabilities=context.capabilities._replace(has_members=False))
        assert len(QueueMachine(context, PREFIX).ask(ReadHeld(), TIMEOUT)) == 1


@pytest.mark.parametrize("reads", [2, 3, 5])
def test_a_compaction_while_a_client_reads_a_range_loses_no_failure(connect, spy, monkeypatch, reads):
    monkeypatch.setattr(swapping_sync, "_PAGE", 2)
    jobs, numbers = filled(client := connect(), 5, tries=1), iter(range(1, 1000))
    for _ in range(5):
        jobs.get(timeout=0).give_back()
    spy(lambda name, _: name == "range" and next(numbers) == reads and compact(client))
    assert connect().queue("jobs").failures() == [b"0", b"1", b"2", b"3", b"4"]


def test_a_copy_outlasts_a_compaction_before_its_watch_begins(connect, spy):
    def interfere(name, _):
        if name == "watch" and not jobs.qsize():
            jobs.put("late")
            compact(client)

    jobs = (client := connect()).queue("jobs")
    spy(interfere)
    assert take(connect().queue("jobs")) == (b"late", 1)


def test_jobs_that_fail_while_their_states_are_read_are_never_unknown(connect, spy):
    def fail_all(name, _):
        if name == "transaction" and next(numbers) == 2:
            for item in items:
                item.give_back()

    jobs, numbers = filled(client := connect(), 40, tries=1), iter(range(1, 1000))
    items = [jobs.get(timeout=0) for _ in range(40)]
    ids = [item.id for item in machine_of(client).ask(ReadHeld())]
    spy(fail_all)
    assert {state.status for state in machine_of(client).ask(ReadStates(ids))} <= {"running", "failed"}


@pytest.mark.usefixtures("in_client")
def test_a_query_of_a_consumer_sees_what_it_has_just_taken(connect, monkeypatch):
    def slowly(*arguments):
        time.sleep(0.05)
        apply(*arguments)

    apply = SwappingRunner._take_batch
    monkeypatch.setattr(SwappingRunner, "_take_batch", slowly)
    jobs = filled(connect(), 1)
    with jobs.get(timeout=0):
        assert len(jobs._consumer.machine.ask(ReadHeld())) == 1


# Rate limits


@pytest.mark.parametrize(
    ("error", "refunds"), [(coterie.UnknownOutcomeError, 0), (coterie.UnavailableError, 1)]
)
def test_a_turn_is_given_back_only_if_its_job_was_certainly_not_taken(
    connect, spy, monkeypatch, error, refunds
):
    def fail(*request):
        if is_write(*request):
            raise error("planted")

    (client := connect()).queue("jobs").put('{"task": "send", "args": [], "kwargs": {}}')
    profile = WorkerProfile(tasks=[TaskProfile("send", 3, rate=RateRule(b"rate", 5, 60_000))])
    given_back = []
    monkeypatch.setattr(swapping_sync, "give_back", lambda *turn: given_back.append(turn))
    spy(fail)
    with contextlib.closing(machine_of(client)) as machine, pytest.raises(error):
        machine.send(Settle(take=Take("", 1, 3, 0, profile=profile)))
    assert len(given_back) == refunds


# Full stores and forks


@pytest.mark.usefixtures("in_client")
def test_in_a_full_store_a_consumer_waits_for_no_event_after_it_has_given_an_item_back(tmp_path, monkeypatch):
    monkeypatch.setattr(swapping_sync, "_EVENT_TIMEOUT", TIMEOUT)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=100_000) as member:
        member.kv["other"] = ""
        jobs = filled(member, 1)
        with pytest.raises(coterie.QuotaError):
            member.kv["much"] = bytes(200_000)
        job = jobs.get(timeout=0)
        member.kv.delete("other")
        start = time.monotonic()
        job.give_back()
        assert take(jobs, 0) == (b"0", 2)
        assert time.monotonic() - start < TIMEOUT


@pytest.mark.unix("fork")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
@pytest.mark.usefixtures("in_client")
def test_a_forked_child_inherits_no_runner_whose_lock_another_thread_may_hold(connect):
    jobs = filled(connect(), 1)
    assert jobs._machine._runner is not None
    if (child := os.fork()) == 0:
        os._exit(jobs._machine._runner is not None)
    assert os.waitpid(child, 0)[1] == 0


# Members of an older format


@pytest.fixture
def start_member(tmp_path):
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    return lambda **settings: coterie.Member("a", listen=listen, data_dir=tmp_path, **settings)


@pytest.mark.parametrize("version", [9, 10, 11])
def test_members_of_an_older_format_serve_queues(start_member, version):
    with start_member(format_version=version) as member:
        assert machine_of(member).ask_briefly(ReadStopping(), TIMEOUT) == ()
        jobs = filled(member, 3, tries=1)
        for _ in range(2):
            jobs.get(timeout=0).give_back(reason="why")
        with jobs.get(timeout=0):
            assert jobs.counts() == {"waiting": 0, "running": 1, "failed": 2}
        assert jobs.failure_reasons() == [(b"0", "why"), (b"1", "why")]
        assert jobs.retry_failures() == 2
        assert take(jobs, 0) == (b"0", 1)
        jobs.get(timeout=0).give_back()
        assert (jobs.discard_failures(), jobs.qsize()) == (1, 0)


@pytest.mark.slow
def test_a_consumer_goes_on_while_its_members_are_upgraded(start_member, monkeypatch):
    monkeypatch.setattr(machines_sync, "_ASK_AGAIN", 0.05)
    with contextlib.ExitStack() as stack:
        member = stack.enter_context(start_member(format_version=11))
        client = stack.enter_context(coterie.connect(member.url, timeout=TIMEOUT))
        jobs = filled(client, 1, ttl=600)
        held = jobs.get(timeout=0)
        watch = jobs._consumer.machine._runner.watch
        waiting = stack.enter_context(ThreadPoolExecutor(1)).submit(take, jobs)
        eventually(lambda: jobs._consumer.watch._waiting)
        member.close()
        upgraded = stack.enter_context(start_member())
        upgraded.queue("jobs").put("next")
        assert waiting.result(TIMEOUT) == (b"next", 1)

        def has_switched():
            with pytest.raises(queue.Empty):
                jobs.get(timeout=0)
            return jobs._consumer.machine.is_on_members

        eventually(has_switched)
        eventually(lambda: watch.is_closed)
        held.give_back()
        assert (take(jobs, 0), jobs.qsize()) == ((b"0", 2), 0)
        client.close()


def test_a_call_that_uses_the_copy_outlasts_the_switch_to_the_members(connect, monkeypatch):
    def switch_meanwhile(runner, revision):
        monkeypatch.undo()
        machine._asks_members_at = 0.0
        assert take(jobs, 0) == (b"0", 1)
        assert machine.is_on_members
        runner._await_revision(revision)

    jobs = filled(connect(), 2)
    machine = jobs._consumer.machine
    machine._asks_members_at = time.monotonic() + 600
    monkeypatch.setattr(SwappingRunner, "_await_revision", switch_meanwhile)
    assert take(jobs) == (b"1", 1)
