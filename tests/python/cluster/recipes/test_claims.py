"""The members choose the items of a queue, or else a copy does by the same rules."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import queue
import random
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie import _coterie
from coterie._cluster.recipes import local_copies
from coterie._cluster.recipes.queues import watches_sync as watches
from coterie._cluster.recipes.queues.items import ItemState
from coterie._cluster.recipes.queues.messages import ReadHeld, Settle, Take, TakenJob
from coterie.client import Client
from support.cluster.runners import any_runner_fixture  # noqa: F401 - a fixture
from support.waiting import eventually

from .stored_items import PREFIX, Copy, StoredItem, send

HOME, COUNT = "coterie/queue/jobs/", 40
LIVE = f"{HOME}live/"


@pytest.fixture
def client() -> Iterator[Client]:
    with coterie.connect(f"memory:{uuid.uuid4()}", timeout=30) as client:
        yield client


@pytest.fixture
def member(tmp_path: Path, any_runner: None) -> Iterator[coterie.Member]:  # noqa: ARG001 - needed for its effect
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=200_000) as member:
        yield member


def take(jobs: Any, timeout: float = 0) -> tuple[bytes, int]:
    with jobs.get(timeout=timeout) as job:
        return job.value, job.tries


def with_backlog(client: Any, **settings: Any) -> Any:
    """Return a consumer of the items 0 to `COUNT` - 1."""
    jobs = client.queue("jobs", **settings)
    for value in ("first", *range(COUNT)):
        jobs.put(str(value))
    assert take(jobs) == (b"first", 1)
    return jobs


def drain(jobs: Any) -> list[bytes]:
    values = []
    with contextlib.suppress(queue.Empty):
        while True:
            values.append(take(jobs)[0])
    return values


def numbers(start: int = 0) -> list[bytes]:
    return [b"%d" % number for number in range(start, COUNT)]


def request(consumer: str, *, isolates: bool = False) -> Settle:
    return Settle(take=Take(consumer, 1, 3, 9.5, isolates))


def claim(client: Any, consumer: str) -> TakenJob | None:
    return next(iter(send(client, request(consumer)).offer.taken), None)


def die(jobs: Any, *items: Any) -> None:
    """Do all that the cluster sees of a consumer's death."""
    for item in items:
        item._state = ItemState.ENDED
    jobs._consumer.in_progress.items.clear()
    jobs.close()


def check_offer(client: Any, name: str, now: int, isolates: bool) -> bool:
    """Compare the members and a copy with a search of all items. Return whether an item was taken."""
    entries = client.kv.range(f"{LIVE}item/")
    items = sorted(map(StoredItem.of, entries))
    alive = {each for each in "abc" if f"{LIVE}consumer/{each}" in client.kv}
    own = [item for item in items if item.consumer == name != ""]
    held = client._core.read_queue(PREFIX, ReadHeld(name), 30.0)[0]
    assert [item.id for item in held] == [item.id for item in sorted(own, key=lambda item: item.revision)]
    free = [item for item in items if item.consumer not in alive]
    due = min((item.due for item in free if item.due > now), default=inf)
    if isolates and any(item.tries >= 3 for item in own):
        free = [item for item in free if not item.consumer or item.tries != 2]
    free = [item for item in free if item.due <= now]
    exhausted = [*itertools.takewhile(lambda item: item.tries >= 3, free)]
    first = next(iter(free[len(exhausted) :]), None)
    planned = Copy().install(client.kv.range(HOME)).reply_to(request(name, isolates=isolates), now)
    reply = send(client, request(name, isolates=isolates), now)
    answer = reply.offer
    assert (planned.offer, planned.notices) == (answer, reply.notices)
    if name and name not in alive:
        assert (answer.is_expired, answer.taken) == (True, ())
        return False
    assert [notice.job for notice in reply.notices] == [item.id for item in exhausted]
    for item in exhausted:
        assert StoredItem.of(client.kv.entry(f"{HOME}failed/{item.id}")).value == item.value
        assert item.key not in client.kv
        client.kv.delete(f"{HOME}failed/{item.id}")  # so that its name can be used again
    if first is None:
        assert (answer.is_empty, answer.taken, min(answer.due or inf, 1e9)) == (True, (), min(due, 1e9))
    else:
        changes = {"consumer": name} if name else {"consumer": "", "due": 9.5}
        expected = first._replace(tries=first.tries + 1, revision=entries.revision + 1, **changes)
        assert [(job.id, job.number, job.call) for job in answer.taken] == [
            (first.id, expected.tries, first.value)
        ]
        assert StoredItem.of(client.kv.entry(first.key)) == expected
    return first is not None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_claim_takes_the_item_that_a_full_search_finds(client: Client, seed: int) -> None:
    choice, names, taken = random.Random(seed).choice, ["a", "b", "c"], 0
    for _ in range(1500):
        key, name = f"{LIVE}item/{choice(range(12))}", choice(names)
        match choice(["put", "put", "delete", "join", "join", "leave", "claim", "claim", "claim"]):
            case "put":
                fields = choice([0.0, 0.0, 2.5, 5.0, 1e300]), choice([0, 0, 1, 2]), choice(["", "", *names])
                client.kv[key] = StoredItem(choice([-1, 0, 7]), 0, b"", 0, *fields, b'"\n\xff').record()
            case "delete":
                client.kv.delete(key)
            case "join":
                client.kv[f"{LIVE}consumer/{name}"] = ""
            case "leave":
                client.kv.delete(f"{LIVE}consumer/{name}")
            case _:
                # The clocks of consumers differ, so the time goes back and forth.
                taken += check_offer(
                    client, choice([name, name, name, ""]), choice(range(7)), choice([False, True])
                )
    assert taken > 100


def test_members_choose_by_priority_and_age(client: Client) -> None:
    jobs = with_backlog(client)
    with coterie.connect(client._url, timeout=30) as other:
        other.queue("jobs").put("late", priority=-2, delay=600)
        other.queue("jobs").put("urgent", priority=-1)
    jobs.get(timeout=0).give_back()
    assert [take(jobs) for _ in range(3)] == [(b"urgent", 2), (b"0", 1), (b"1", 1)]
    assert drain(jobs) == numbers(2)


def test_a_busy_consumer_keeps_no_copy_and_follows_no_events_until_it_waits_again(client: Client) -> None:
    jobs = with_backlog(client)
    assert drain(jobs) == numbers()
    eventually(lambda: jobs._consumer.watch.state is watches.WatchState.PAUSED)
    assert jobs._consumer.machine._runner is None
    with ThreadPoolExecutor(1) as threads, coterie.connect(client._url, timeout=30) as other:
        waiting = threads.submit(take, jobs, 30)
        eventually(lambda: jobs._consumer.watch._waiting)
        other.queue("jobs").put("next")
        assert waiting.result(30) == (b"next", 1)


def test_a_waiting_consumer_outlasts_the_loss_of_its_history(client: Client) -> None:
    jobs = client.queue("jobs")
    with ThreadPoolExecutor(1) as threads, coterie.connect(client._url, timeout=30) as other:
        waiting = threads.submit(take, jobs, 30)
        eventually(lambda: jobs._consumer.watch._waiting)
        with jobs._consumer.watch.changed:
            revision = client.status().revision
            jobs._consumer.watch._has_resumed = True
            other.queue("jobs").put("next")
            client.compact(client.kv.put("later", ""))
            jobs._consumer.watch._replace_watch(revision, is_prefix=True)
        assert waiting.result(30) == (b"next", 1)


@pytest.mark.slow
def test_the_jobs_beside_one_that_kills_its_consumer_do_not_fail_with_it(member: coterie.Member) -> None:
    jobs = with_backlog(member, tries=2)
    die(jobs, *[jobs.get(timeout=0) for _ in range(3)])
    jobs = member.queue("jobs", tries=2)
    with ThreadPoolExecutor(1) as threads:
        killer, beside = jobs.get(timeout=0), threads.submit(jobs.get, timeout=0).result(30)
    assert [(job.value, job.tries) for job in (killer, beside)] == [(b"0", 2), (b"3", 1)]
    die(jobs, killer, beside)
    jobs = member.queue("jobs", tries=2)
    assert drain(jobs) == numbers(1)
    assert jobs.failure_reasons() == [(b"0", "its consumer died or was disconnected")]


def test_last_tries_after_a_crash_wait_for_other_threads_but_not_for_their_own(
    member: coterie.Member,
) -> None:
    jobs = member.queue("jobs", tries=2)
    for value in "abc":
        jobs.put(value)
    die(jobs, *[jobs.get(timeout=0) for _ in range(3)])
    jobs = member.queue("jobs", tries=2)
    batch = [jobs.get(timeout=0) for _ in range(2)]
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(take, jobs, 30)
        eventually(lambda: jobs._consumer.watch._waiting)
        for job in batch:
            job.done()
        assert waiting.result(30) == (b"c", 2)


def test_a_failure_keeps_the_reason_of_its_last_try(member: coterie.Member) -> None:
    class Panic(BaseException):
        pass

    jobs = member.queue("jobs", tries=1)
    for error in (SystemExit(2), Panic(), ValueError("größer\n"), ValueError("🙂" * 9000)):
        jobs.put("job")
        with pytest.raises(type(error)), jobs.get(timeout=0):
            raise error
    *reasons, long = [reason for _, reason in jobs.failure_reasons()]
    assert reasons == ["SystemExit: 2", "Panic", "ValueError: größer\n"]
    assert long.startswith("ValueError: 🙂")
    assert (jobs.retry_failures(), take(jobs)) == (4, (b"job", 1))


def test_a_full_store_counts_tries_and_keeps_failures(tmp_path: Path) -> None:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=200_000) as member:
        member.queue("jobs").put("job")
        with pytest.raises(coterie.QuotaError):
            member.kv["much"] = bytes(300_000)
        for tries in (1, 2):
            with coterie.connect(member.url, timeout=30) as client:
                job = client.queue("jobs", tries=2, ttl=600).get(timeout=0)
                with pytest.raises(queue.Empty):
                    member.queue("jobs").get(timeout=0)
                assert job.tries == tries
                job.give_back()
        assert member.queue("jobs").failures() == [b"job"]


@pytest.mark.slow
def test_a_consumer_waits_again_after_each_backlog_and_leaves_nothing(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copies, "LINGER", 0.05)
    before = set(threading.enumerate())
    for _ in range(3):
        jobs = with_backlog(client)
        assert drain(jobs) == numbers()
        with coterie.connect(client._url, timeout=30) as other:
            other.queue("jobs").put("later", delay=0.01)
        assert take(jobs, 30) == (b"later", 1)
    del jobs
    gc.collect()
    eventually(lambda: set(threading.enumerate()) <= before and client.status().keys == 0)


def test_an_item_in_progress_stays_taken_when_the_backlog_ends(client: Client) -> None:
    jobs = with_backlog(client)
    job = jobs.get(timeout=0)
    assert drain(jobs) == numbers(1)
    job.give_back()
    assert take(jobs) == (b"0", 2)


def test_the_items_of_a_dead_consumer_come_first_or_become_failures(client: Client) -> None:
    jobs = with_backlog(client, tries=2)
    for consumer in ("a", "b"):
        client.kv[f"{LIVE}consumer/{consumer}"] = ""
        assert claim(client, consumer)
        if consumer == "b":
            assert claim(client, consumer)
        client.kv.delete(f"{LIVE}consumer/{consumer}")
    assert (take(jobs), jobs.failures()) == ((b"1", 2), [b"0"])


@pytest.mark.slow
def test_threads_that_give_items_back_never_share_one(
    member: coterie.Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs, tries = with_backlog(member, retry_delays=[0]), list[tuple[bytes, int]]()
    # So that the consumer starts and stops watching all the time.
    monkeypatch.setattr(watches, "_EVENTS_MAX", 0)

    def work(_: int) -> None:
        while jobs.qsize():
            with contextlib.suppress(queue.Empty), jobs.get(timeout=0.01) as job:
                tries.append((job.value, job.tries))
                if job.tries < 4:
                    job.give_back()

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
    assert sorted(tries) == sorted((value, count) for value in numbers() for count in (1, 2, 3, 4))


@pytest.mark.parametrize("closes", [False, True])
def test_a_claim_without_an_answer_strands_nothing_and_is_no_try(client: Client, closes: bool) -> None:
    async def main() -> None:
        async with coterie.aio.connect(client._url, timeout=30) as web:
            jobs, end = web.queue("jobs"), time.monotonic() + 30
            for value in ("first", *range(COUNT)):
                await jobs.put(str(value))
            await (await jobs.get()).done()
            claim = web._core.change_queue

            async def without_answer(*arguments: Any) -> None:
                web._core.change_queue = claim  # type: ignore[attr-defined]
                assert (await claim(*arguments))[0].offer.taken
                raise asyncio.CancelledError

            web._core.change_queue = without_answer  # type: ignore[attr-defined]
            with pytest.raises(asyncio.CancelledError):
                await jobs.get()
            while not closes and any(
                StoredItem.of(entry).tries for entry in await web.kv.range(f"{LIVE}item/")
            ):
                assert time.monotonic() < end
                await asyncio.sleep(0.001)

    asyncio.run(main())
    assert take(client.queue("jobs")) == (b"0", 1)


def test_a_priority_that_members_cannot_read_keeps_its_position(client: Client) -> None:
    jobs = with_backlog(client)
    jobs.put("last", priority=10**30)
    jobs.put("urgent", priority=-(10**30))
    assert drain(jobs) == [b"urgent", *numbers(), b"last"]


@pytest.mark.slow
@pytest.mark.parametrize("gives_back", [False, True])
def test_a_backlog_is_drained_after_the_store_has_become_full(
    member: coterie.Member, gives_back: bool
) -> None:
    jobs = with_backlog(member)
    job = jobs.get(timeout=0)
    with pytest.raises(coterie.QuotaError):
        member.kv["much"] = bytes(300_000)
    if gives_back:
        job.give_back()
        assert take(jobs) == (b"0", 2)
    else:
        job.done()
    assert drain(jobs) == numbers(1)


def test_claims_are_replayed_after_a_restart(tmp_path: Path) -> None:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        jobs = with_backlog(member)
        take(jobs)
        jobs.get(timeout=0).give_back()
        jobs.close()
        entries = [*member.kv.range(LIVE)]
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        assert [*member.kv.range(LIVE)] == entries
        assert take(member.queue("jobs")) == (b"1", 2)


def test_a_claim_needs_the_rights_to_read_and_to_write_the_whole_queue() -> None:
    with coterie.Cluster(1) as cluster, cluster.connect(timeout=30) as admin:
        consumer, part = with_backlog(admin)._consumer.lease.id, LIVE
        admin.roles.enable()
        for user, (read, write) in {"ann": (HOME, part), "bob": (part, HOME), "eve": (HOME, HOME)}.items():
            admin.roles.grant(user, read=read, write=write)
            secret = _coterie.named_secret(user, "coterie", cluster.secret).encode()
            with (
                coterie.connect(cluster.url, secret=secret, timeout=30) as client,
                contextlib.nullcontext() if read == write else pytest.raises(coterie.AuthError),
            ):
                item = claim(client, consumer)
        assert item is not None
        assert item.call == b"0"


@pytest.mark.slow
def test_a_member_that_has_loaded_a_snapshot_chooses_as_the_others_do() -> None:
    with (
        coterie.Cluster(3, snapshot_entries=20, timeout=30) as cluster,
        cluster.connect(timeout=30) as client,
    ):
        jobs = with_backlog(client)
        jobs.get(timeout=0).give_back(delay=600)
        held = [jobs.get(timeout=0) for _ in range(25)]
        cluster.stop(follower := (cluster.wait_for_leader(30) + 1) % 3)
        cluster.restart(follower)
        held += [jobs.get(timeout=30) for _ in range(5)]
        # The status of a store ends with its digest.
        eventually(
            lambda: len({cluster.member(number)._core.store_status(30)[-1] for number in range(3)}) == 1
        )
        for job in held:
            job.done()
