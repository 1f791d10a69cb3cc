"""The age of a queue's oldest due item, and what it costs to find."""

import time

import pytest

import coterie
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.recipes.queues import survey, swapping_sync
from coterie._cluster.recipes.queues.machines_sync import QueueMachine
from coterie._cluster.recipes.queues.messages import Enqueue, MakeDue, NewJob, Release
from support.cluster.queue_keys import queue_key
from support.waiting import TIMEOUT

from .stored_items import StoredItem

# The `due` that workers of 0.10.0 give a job that waits for a pause or a rate limit.
PARKED = 32_503_680_000.0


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


def survey_of(client, *, has_members=True):
    context = context_of(client)
    context = context._replace(capabilities=context.capabilities._replace(has_members=has_members))
    return survey.QueueSurvey(QueueMachine(context, queue_key("mails")))


def age(client):
    """Return the age of the oldest due item, on which the members and a scan must agree."""
    indexed, scanned = survey_of(client), survey_of(client, has_members=False)
    counts = indexed.count_tasks()
    assert counts == scanned.count_tasks()
    assert indexed.machine.reads == 1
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


@pytest.mark.parametrize("is_held", [False, True])
def test_a_job_whose_delay_is_ended_ages_from_then(client, clock, is_held):
    machine = survey_of(client).machine
    job = NewJob("a", b'{"task": "send", "args": [], "kwargs": {}}')
    _, revision = machine.send(Enqueue([job], 0, clock[0] + 100, is_held=is_held))
    clock[0] += 10
    machine.send(Release([job.id]) if is_held else MakeDue(job.id, revision))
    clock[0] += 2
    assert age(client) == 2


def test_the_item_of_a_dead_consumer_and_a_parked_item_are_due(client, mails, clock):
    mails.put("")
    clock[0] += 5
    [item] = map(StoredItem.of, client.kv.range(queue_key("mails", "live/item/")))
    for state in (item._replace(consumer="dead", tries=1), item._replace(due=PARKED)):
        client.kv.put(item.key, state.record())
        assert age(client) == 5


def test_the_oldest_item_is_found_behind_many_that_wait_for_a_retry(client, mails, clock, monkeypatch):
    monkeypatch.setattr(swapping_sync, "_PAGE", 4)
    for _ in range(10):
        mails.put("")
        mails.get().give_back(delay=1000)
    for _ in range(5):
        clock[0] += 1
        mails.put("")
    assert age(client) == 4
    assert survey_of(client, has_members=False).count_tasks(-1) is None
