"""The scheduler decides as a naive twin does, which searches all keys: in members, in a copy, and after a rebuild."""

import json
import random
import struct
from collections import Counter

import pytest

import coterie
from coterie import _coterie
from coterie._cluster.recipes.queues.backlog import PARKED, Layout, StoredItem, line_of, rules_of, task_of
from coterie._cluster.recipes.queues.scheduling import Backlog, Offer

KEYS = Layout("jobs")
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
    "chore",
)


class Twin:
    """The rules, with no index. `without` names one that it breaks."""

    def __init__(self, entries, profiles, without=None):
        self.without = without
        self.keys = {entry.key: entry for entry in entries}
        self.items = sorted(StoredItem.of(it) for it in entries if it.key.startswith(KEYS.item_prefixes))
        self.profiles = {name: rules for name, rules in profiles.items() if KEYS.consumer(name) in self.keys}

    def is_running(self, item):
        return item.consumer in self.profiles

    def failures_for(self, item):
        keys = [KEYS.failed + name.encode() for name in rules_of(item.value).get("needs", [])]
        return [self.keys[key] for key in keys if key in self.keys]

    def is_chore(self, item):
        is_strict = "allow_failures" not in rules_of(item.value)
        return is_strict and bool(self.failures_for(item)) and self.without != "chore"

    def is_blocked(self, item):
        needs = rules_of(item.value).get("needs", [])
        return not self.is_chore(item) and any(other.name.decode() in needs for other in self.items)

    def rank(self, item):
        return max([item.created, *(it.create_revision for it in self.failures_for(item))]), item.created

    def garbage(self):
        """Return the keys `needed/` of the jobs that no item and no failure needs."""
        jobs = [
            *self.items,
            *(StoredItem.of(it) for key, it in self.keys.items() if key.startswith(KEYS.failed)),
        ]
        needed = {KEYS.needed(name) for job in jobs for name in rules_of(job.value).get("needs", [])}
        return sorted(key for key in self.keys.keys() - needed if key.startswith(KEYS.needed("")))

    def first_of(self, line):
        jobs = [item for item in self.items if line_of(item.value) == line]
        jobs = [item for item in jobs if item.tries or not (self.is_chore(item) or self.is_blocked(item))]
        started = [item for item in jobs if self.keys[item.key].version > 1 and self.without != "started job"]
        if started:
            return min(started, key=lambda item: (self.joined(item), item.created))
        undelayed = min((item for item in jobs if not item.due), key=self.rank, default=None)
        delayed = min((item for item in jobs if item.due), key=lambda it: (it.due, it.created), default=None)
        return (
            delayed if undelayed is None or (delayed and delayed.due < self.joined(undelayed)) else undelayed
        )

    def joined(self, item):
        return struct.unpack(">d", self.keys[KEYS.tickets + item.name].value)[0]

    def choose(self, worker, now, count):
        running = Counter(task_of(item.value) for item in self.items if self.is_running(item))
        chosen, chores = [], []
        for item in self.items:
            task, line = task_of(item.value), line_of(item.value)
            profiles = [self.profiles[worker]] if self.without == "lowest limit" else self.profiles.values()
            limits = [rules[task] for rules in profiles if rules.get(task)]
            holds = {
                "due": item.due <= now or item.due == PARKED,
                "pause": KEYS.pause(task) not in self.keys,
                "concurrency": all(running[task] < limit for limit in limits),
                "line": line is None or self.first_of(line) == item,
                "known task": task in self.profiles[worker],
                "arguments": not self.is_blocked(item),
            }
            if self.is_running(item):
                continue
            if self.is_chore(item) and (holds["due"] or not item.tries):
                chores += [item.key] * holds["known task"]
            elif all(it or rule == self.without for rule, it in holds.items()):
                chosen.append(item.key)
                running[task] += item.tries < TRIES
        return sorted((chores + chosen)[:count])


def put(client, choice, task, twin, time):
    """Add a random job."""
    line = choice([{}, {"line": "ann"}, {"line": 'b"ob'}])
    needs = [choice(twin.items[:8]).name.decode() for _ in range(choice([0, 0, 1, 2]) * bool(twin.items))]
    rules = {"rules": {"needs": needs, **choice([{}, {"allow_failures": True}])}} if needs else {}
    value = json.dumps({"task": task, **line, **rules, "args": [], "kwargs": {}}).encode()
    item = KEYS.new_item(value, choice([-1, 0, 0]), 0.0, KEYS.prefix_for(value))
    item = item._replace(due=choice([0.0, 0.0, 2.5, 5.0, 0.0 if line else PARKED]))
    steps = [
        ("put", item.key, item.record()),
        *(("put", KEYS.needed(it), b"") for it in set(needs)),
    ]
    steps.append(("put", KEYS.tickets + item.name, struct.pack(">d", time)))
    client._core.transaction([], steps, [], 30.0)


def compare_copies(copy, entries, request, answers):
    """Check a copy that has followed all changes, and a new one."""
    expected, garbage, counts = answers
    for backlog in (copy, Backlog(KEYS)):
        backlog.install(entries)
        chosen, exhausted, _ = backlog.choose(request, {})
        assert sorted(item.key for item in [it.item for it in chosen] + exhausted) == expected
        assert backlog.garbage() == garbage
        assert backlog.count(request[2], {})[0] == counts


def play(client, seed, without=None):
    """Change a queue at random, and compare each take with the twin's. Return how many jobs were taken."""
    choice = random.Random(seed).choice
    profiles = {}
    copy = Backlog(KEYS)
    total = 0
    for number in range(600):
        worker, task, now = choice(WORKERS), choice(TASKS), choice(range(1, 8))
        entries = client.kv.range(KEYS.prefix)
        twin = Twin(entries, profiles, without)
        running = [item for item in twin.items if twin.is_running(item)]
        match choice(
            ["put"] * 3
            + ["take"] * 4
            + [
                "end",
                "end",
                "fail or revive",
                "fail or revive",
                "give back",
                "join",
                "join",
                "leave",
                "pause",
            ]
        ):
            case "put":
                put(client, choice, task, twin, number / 100)
            case "end" if twin.items:
                client._core.transaction([], KEYS.removal(choice(running or twin.items)), [], 30.0)
            case "fail or revive":
                failures = [*map(StoredItem.of, client.kv.range(KEYS.failed))]
                changes = [
                    *map(KEYS.failing, running),
                    *(KEYS.revival(it, KEYS.revived(it)) for it in failures),
                ]
                client._core.transaction([], choice(changes or [[]]), [], 30.0)
            case "give back" if running:
                item = choice(running)._replace(consumer="", due=choice([0.0, 3.5]))
                client.kv[item.key] = item.record()
            case "join":
                profiles[worker] = {name: choice([None, 1, 2]) for name in {task, choice(TASKS)}}
                rules = [(name, limit, None) for name, limit in profiles[worker].items()]
                client.kv[KEYS.profile(worker)] = _coterie.queue_profile(False, rules)
                client.kv[KEYS.consumer(worker)] = ""
            case "leave":
                client.kv.delete(KEYS.consumer(worker))
                client.kv.delete(KEYS.profile(worker))
            case "pause":
                client.kv.delete(prefix=KEYS.pauses)
                client.kv[KEYS.pause(choice([task, "other", "other"]))] = ""
            case "take" if worker in twin.profiles:
                count = choice([1, 3, 50])
                request = worker, count, now * 10**6, 0, TRIES, False, False, b""
                expected = twin.choose(worker, now, count)
                counts = client._core.count_tasks(KEYS.prefix, now * 10**6, 30.0)
                compare_copies(copy, entries, request, (expected, twin.garbage(), counts))
                assert sum(row[3] for row in counts) == len(running)
                assert sum(sum(row[1][:4]) for row in counts) == len(twin.items) - len(running)
                offer = Offer.of(client._core.exchange_items(KEYS.prefix, [], request, 30.0))
                assert sorted(item.key for item in [*offer.taken, *offer.exhausted]) == expected
                total += len(offer.taken)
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
