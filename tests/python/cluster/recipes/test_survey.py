"""The age of a queue's oldest due item, and what it costs to find."""

import time

import pytest

import coterie
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.recipes.queues import survey
from coterie._cluster.recipes.queues.backlog import PARKED, Layout, StoredItem
from coterie.tasks._new_jobs import NewJob
from coterie.tasks._store import JobStore
from support.waiting import TIMEOUT

KEYS = Layout("mails")


@pytest.fixture
def client():
    with coterie.connect("memory:", timeout=TIMEOUT) as client:
        yield client


@pytest.fixture
def mails(client):
    with client.queue("mails", ttl=600) as queue:
        yield queue


@pytest.fixture
def clock(monkeypatch):
    """A list with the time, which stands still."""
    now = [float(int(time.time()))]
    monkeypatch.setattr(time, "time", lambda: now[0])
    return now


class WithoutIndex:
    """A core that cannot count tasks, like that of etcd."""

    def __init__(self, core):
        self.range = core.range

    def count_tasks(self, *_):
        raise coterie.RequestError("this backend has no index")


def age(client):
    """Return the age of the oldest due item, on which the members and a scan must agree."""
    core = context_of(client).core
    indexed, scanned = (survey.QueueSurvey(it, KEYS, TIMEOUT) for it in (core, WithoutIndex(core)))
    counts = indexed.count_tasks()
    assert counts == scanned.count_tasks()
    assert indexed.reads == 1
    return survey.oldest_due_age(counts)


def test_the_oldest_item_counts_whatever_its_priority_and_key(client, mails, clock):
    assert age(client) == 0
    mails.put("old", priority=5, key="k")
    clock[0] += 10
    mails.put("urgent", priority=-1)
    clock[0] += 1
    assert age(client) == 11


def test_an_item_ages_from_the_end_of_its_delay_and_not_while_it_runs(client, mails, clock):
    mails.put("", delay=100)
    clock[0] += 99
    assert age(client) == 0
    clock[0] += 4
    assert age(client) == 3
    item = mails.get()
    assert age(client) == 0
    item.give_back(delay=20)
    assert age(client) == 0
    clock[0] += 27
    assert age(client) == 7


def test_a_job_whose_delay_is_ended_ages_from_then(client, clock):
    store = JobStore("mails", client, 600, {})
    held = KEYS.new_item(b"", 0, 0.0, b"")
    store.enqueue([NewJob(held._replace(due=clock[0] + 100))])
    clock[0] += 10
    store.rewrite_new(held)
    clock[0] += 2
    assert age(client) == 2
    client.kv.put(held.key, held._replace(due=clock[0] + 100).record())
    store.make_due(StoredItem.of(client.kv.entry(held.key)))
    clock[0] += 3
    assert age(client) == 3


def test_the_item_of_a_dead_consumer_and_a_parked_item_are_due(client, mails, clock):
    mails.put("")
    clock[0] += 5
    [item] = map(StoredItem.of, client.kv.range(KEYS.items))
    for state in (item._replace(consumer="dead", tries=1), item._replace(due=PARKED)):
        client.kv.put(item.key, state.record())
        assert age(client) == 5


def test_the_oldest_item_is_found_behind_many_that_wait_for_a_retry(client, mails, clock, monkeypatch):
    monkeypatch.setattr(survey, "_PAGE", 4)
    for _ in range(10):
        mails.put("")
        mails.get().give_back(delay=1000)
    for _ in range(5):
        clock[0] += 1
        mails.put("")
    assert age(client) == 4
    assert survey.QueueSurvey(WithoutIndex(context_of(client).core), KEYS, TIMEOUT).count_tasks(-1) is None
