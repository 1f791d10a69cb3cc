"""The scheduler decides as a naive twin does, which searches all keys: in members, in a copy, and after a rebuild."""

import json
import random
import struct
from collections import Counter
from functools import cache
from urllib.parse import quote

import pytest

import coterie
from coterie import _coterie
from coterie._cluster.recipes.queues.messages import ReadCounts, Settle, Take, TaskProfile, WorkerProfile
from support.cluster.queue_keys import queue_key

from .stored_items import PREFIX, Copy, StoredItem, send

# The `due` that workers of 0.10.0 give a job that waits for a pause or a rate limit.
PARKED = 32_503_680_000.0
TASKS = "a", "b", "c/ü"
WORKERS = "x", "y", "z"
TRIES = 4
RULES = (
    "due",
    "pause",
    "concurrency",
    "line",
    "known task",
    "started job",
    "lowest limit",
    "arguments",
    "cascade",
)


def key_of(kind, name=""):
    return queue_key("jobs", f"{kind}/{name}")


@cache
def call_of(item):
    """Return the task, the line and the rules of a job."""
    call = json.loads(item.value)
    return {"task": call["task"], "line": call.get("line"), "needs": [], **call.get("rules", {})}


class Twin:
    """The rules, with no index. `without` names one that it breaks."""

    def __init__(self, client, profiles, without=None):
        self.without = without
        self.entries = client.kv.range(PREFIX)
        self.keys = {entry.key: entry for entry in self.entries}
        self.items = self.stored(key_of("live/item"), key_of("live+/item"))
        self.failures = self.stored(key_of("failed"))
        self.profiles = {
            name: it for name, it in profiles.items() if key_of("live/consumer", name) in self.keys
        }
        self.running = [item for item in self.items if item.consumer in self.profiles]

    def stored(self, *prefixes):
        return sorted(StoredItem.of(entry) for entry in self.entries if entry.key.startswith(prefixes))

    def failed_after_cascades(self):
        failed = {failure.id for failure in self.failures}
        strict = [it for it in self.items if it not in self.running and "allow_failures" not in call_of(it)]
        while more := {it.id for it in strict if failed.intersection(call_of(it)["needs"])} - failed:
            failed |= more
            if self.without == "cascade":
                break
        return failed

    def needed(self):
        """Return the jobs that an item or a failure needs. The keys `needed/` of all others are garbage."""
        return {name for job in (*self.items, *self.failures) for name in call_of(job)["needs"]}

    def is_blocked(self, item):
        return any(other.id in call_of(item)["needs"] for other in self.items)

    def rank(self, item):
        ends = [
            self.keys.get(key_of(kind, it)) for it in call_of(item)["needs"] for kind in ("failed", "outcome")
        ]
        return max([item.created, *(entry.create_revision for entry in ends if entry)]), item.created

    def first_of(self, line):
        jobs = [item for item in self.items if call_of(item)["line"] == line]
        running = [item for item in jobs if item in self.running]
        jobs = [item for item in jobs if not self.is_blocked(item)]
        started = [item for item in jobs if self.keys[item.key].version > 1 and self.without != "started job"]
        if running or started:
            return min(running or started, key=lambda item: (self.joined(item), item.created))
        undelayed = min((item for item in jobs if not item.due), key=self.rank, default=None)
        delayed = min((item for item in jobs if item.due), key=lambda it: (it.due, it.created), default=None)
        return (
            delayed if undelayed is None or (delayed and delayed.due < self.joined(undelayed)) else undelayed
        )

    def joined(self, item):
        return struct.unpack(">d", self.keys[key_of("ticket", item.id)].value)[0]

    def choose(self, worker, now, count):
        """Return the first jobs that may start, including those without a try. All cascades must be finished."""
        running = Counter(call_of(item)["task"] for item in self.running)
        chosen = []
        for item in self.items:
            task, line = call_of(item)["task"], call_of(item)["line"]
            profiles = [self.profiles[worker]] if self.without == "lowest limit" else self.profiles.values()
            limits = [rules[task] for rules in profiles if rules.get(task)]
            holds = {
                "due": item.due <= now or item.due == PARKED,
                "pause": key_of("paused", quote(task, safe="")) not in self.keys,
                "concurrency": all(running[task] < limit for limit in limits),
                "line": line is None or self.first_of(line) == item,
                "known task": task in self.profiles[worker],
                "arguments": not self.is_blocked(item),
            }
            if item not in self.running and all(it or rule == self.without for rule, it in holds.items()):
                chosen.append(item)
                running[task] += item.tries < TRIES
        return chosen[:count]


def addition(item, name, time):
    has_rules = call_of(item)["line"] or call_of(item)["needs"]
    return [
        ("put", key_of("live+/item" if has_rules else "live/item", name), item.record()),
        ("put", key_of("ticket", name), struct.pack(">d", time)),
    ]


def removal(item):
    return [("delete", item.key, False), ("delete", key_of("ticket", item.id), False)]


def new_job(choice, task, twin, number):
    """Return the steps that add a random job."""
    line = choice([{}, {"line": "ann"}, {"line": 'b"ob'}])
    needs = [choice(twin.items[:8]).id for _ in range(choice([0, 0, 1, 2]) * bool(twin.items))]
    rules = {"rules": {"needs": needs, **choice([{}, {"allow_failures": True}])}} if needs else {}
    value = json.dumps({"task": task, **line, **rules, "args": [], "kwargs": {}}).encode()
    item = StoredItem(
        choice([-1, 0, 0]), due=choice([0.0, 0.0, 2.5, 5.0, 0.0 if line else PARKED]), value=value
    )
    steps = [("put", key_of("needed", name), b"") for name in set(needs)]
    return [*addition(item, f"{number:032}", number / 100), *steps]


def send_and_compare(client, copy, twin, action, now):
    """Return the members' reply, which a copy that has followed all changes and a new one must give too."""
    counts = client._core.read_queue(PREFIX, ReadCounts(now), 30.0)[0]
    assert sum(row.running for row in counts) == len(twin.running)
    waiting = sum(row.ready + row.in_line + row.blocked + row.delayed for row in counts)
    assert waiting == len(twin.items) - len(twin.running)
    reply = send(client, action, now)
    for each in (copy, Copy()):
        each.install(twin.entries)
        assert each.reply_to(action, now)._replace(free=reply.free) == reply
        assert each.answer(ReadCounts(now)) == counts
    return reply


def take(client, copy, twin, worker, now, count):
    """Finish the cascades, take some jobs, and compare both with the twin. Return how many were taken."""
    failed, needed = twin.failed_after_cascades(), twin.needed()
    send_and_compare(client, copy, twin, Settle(), now)
    twin = Twin(client, twin.profiles, twin.without)
    assert {failure.id for failure in twin.failures} == failed
    assert {key for key in twin.keys if key.startswith(key_of("needed"))} == {
        key_of("needed", it) for it in needed
    }
    chosen = twin.choose(worker, now, count)
    reply = send_and_compare(client, copy, twin, Settle(take=Take(worker, count, TRIES, 0)), now)
    taken = [job.id for job in reply.offer.taken]
    exhausted = [item.id for item in chosen if item.tries >= TRIES]
    expected = [item.id for item in chosen if item.tries < TRIES]
    assert [notice.job for notice in reply.notices if notice.tries >= TRIES][: len(exhausted)] == exhausted
    # Their failures make room for further jobs.
    assert (taken[: len(expected)] if exhausted else taken) == expected
    return len(taken)


def play(client, seed, without=None):
    """Change a queue at random, and compare each take with the twin's. Return how many jobs were taken."""
    choice = random.Random(seed).choice
    changes = (
        ["put"] * 3 + ["take"] * 4 + ["end", "fail or revive", "join"] * 2 + ["give back", "leave", "pause"]
    )
    profiles = {}
    copy = Copy()
    total = 0
    for number in range(600):
        worker, task, now = choice(WORKERS), choice(TASKS), choice(range(1, 8))
        twin = Twin(client, profiles, without)
        steps = []
        match choice(changes):
            case "put":
                steps = new_job(choice, task, twin, number)
            case "end" if twin.items:
                item = choice(twin.running or twin.items)
                steps = [*removal(item), ("put", key_of("outcome", item.id), b"null")]
            case "fail or revive":
                failing = [
                    [*removal(it), ("put", key_of("failed", it.id), it.record())] for it in twin.running
                ]
                revivals = [
                    [
                        ("delete", it.key, False),
                        *addition(StoredItem(it.priority, value=it.value), it.id, number / 100),
                    ]
                    for it in twin.failures
                ]
                steps = choice(failing + revivals or [[]])
            case "give back" if twin.running:
                item = choice(twin.running)._replace(consumer="", due=choice([0.0, 3.5]))
                client.kv[item.key] = item.record()
            case "join":
                profiles[worker] = {name: choice([None, 1, 2]) for name in sorted({task, choice(TASKS)})}
                tasks = [TaskProfile(name, TRIES, concurrency=it) for name, it in profiles[worker].items()]
                keys = _coterie.queue_consumer_keys(PREFIX, worker, b"", WorkerProfile(tasks=tasks))
                steps = [("put", key, value) for key, value in keys]
            case "leave":
                steps = [
                    ("delete", key_of(kind, worker), False) for kind in ("live/consumer", "live+/profile")
                ]
            case "pause":
                client.kv.delete(prefix=key_of("paused"))
                client.kv[key_of("paused", quote(choice([task, "other", "other"]), safe=""))] = ""
            case "take" if worker in twin.profiles:
                total += take(client, copy, twin, worker, now, choice([1, 3, 50]))
        client._core.transaction([], steps, [], 30.0)
    return total


@pytest.fixture
def client():
    with coterie.connect("memory:", timeout=30) as client:
        yield client


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("seed", range(2))
def test_the_scheduler_takes_the_jobs_that_the_twin_finds(client, seed):
    assert play(client, seed) > 40


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_the_comparison_finds_a_broken_rule(rule):
    def play_all():
        for seed in range(4):
            with coterie.connect("memory:", timeout=30) as client:
                play(client, seed, rule)

    with pytest.raises(AssertionError):
        play_all()


def test_a_plain_item_that_looks_like_a_job_has_no_line(client):
    queue = client.queue("jobs")
    for _ in range(2):
        queue.put('{"task": "parse", "line": "same", "args": []}')
    with queue.get(timeout=0), queue.get(timeout=0):
        assert queue.counts()["running"] == 2
