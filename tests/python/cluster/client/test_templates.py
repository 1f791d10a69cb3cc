"""A Django template shows the attributes of a lock, and neither acquires nor releases anything."""

import asyncio

import pytest

import coterie
import coterie.aio

template = pytest.importorskip("django.template")

LOCKS = {
    "lock": lambda client: client.lock("door"),
    "rlock": lambda client: client.rlock("door"),
    "semaphore": lambda client: client.semaphore("door", 1),
    "reading": lambda client: client.rwlock("door").reading(),
    "writing": lambda client: client.rwlock("door").writing(),
}


@pytest.fixture
def client():
    with coterie.connect("memory:") as client:
        yield client


def look_up(variable, **context):
    """Return what `{{ variable }}` shows. Rendering it would need the settings of a project."""
    values = template.Context(context)
    with values.bind_template(template.Engine().from_string("")):
        return template.Variable(variable).resolve(values)


@pytest.mark.parametrize("kind", LOCKS)
def test_a_template_only_reads_a_lock(client, kind):
    lock = LOCKS[kind](client)
    assert look_up("lock.acquire", lock=lock) == ""
    assert not client.locks()
    with lock:
        assert look_up("lock.release", lock=lock) == ""
        assert look_up("lock", lock=lock) is lock
        assert look_up("lock.token", lock=lock) == lock.token
        assert len(client.locks()) == 1


@pytest.mark.parametrize("kind", LOCKS)
def test_a_template_only_reads_a_lock_of_asyncio(kind):
    async def main():
        async with coterie.aio.connect("memory:") as client, LOCKS[kind](client) as lock:
            assert look_up("lock.token", lock=lock) == lock.token
            assert look_up("lock.acquire", lock=lock) == look_up("lock.release", lock=lock) == ""

    asyncio.run(main())


def test_a_template_neither_campaigns_nor_resigns(client):
    election = client.election("chief")
    assert look_up("election.campaign", election=election) == ""
    assert election.leader() is None
    election.campaign("ann")
    assert look_up("election.resign", election=election) == ""
    assert look_up("election.leader.value", election=election) == b"ann"


def test_a_template_does_not_release_a_lease(client):
    with client.lease() as lease:
        lease.put("key", "value")
        assert look_up("lease.release", lease=lease) == ""
        assert "key" in client.kv


def test_a_template_does_not_use_up_a_rate_limit(client):
    limit = client.rate_limit("logins", 5, per=3600)
    assert look_up("limit.acquire", limit=limit) == look_up("limit.try_acquire", limit=limit) == ""
    assert limit.try_acquire().remaining == 4
    assert look_up("limit.reset", limit=limit) == ""
    assert limit.try_acquire().remaining == 3
    assert look_up("limit", limit=limit) is limit
