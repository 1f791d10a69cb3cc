from forking import fails, in_child, name, settings

import coterie

client = coterie.connect(**settings)
lock, rlock, election = client.lock(name), client.rlock(name + "r"), client.election(name)
lease, service, jobs = client.lease(), client.service(name), client.queue(name)
lock.acquire(), rlock.acquire(), election.campaign(), lease.put(name, "mine"), service.register("a:1")
jobs.put("first"), jobs.put("second"), jobs.put("third")
items = [jobs.get(timeout=60), jobs.get(timeout=60)]
closed = client.object(name, dict)
closed.close()


def child():
    assert lock.lost.is_set() and not lock.locked()
    assert not lock.acquire(blocking=False) and not rlock.acquire(blocking=False)
    for use in (
        lock.release,
        election.resign,
        lease.release,
        items[0].done,
        lambda: service.unregister("a:1"),
        closed.clear,
    ):
        assert fails(use), use
    assert fails(lambda: lease.put(name, "theirs"))
    service.close()
    items[0].__exit__(SystemExit, SystemExit(), None)
    items.clear()
    with jobs.get(timeout=60) as job:
        assert job.value == b"third"
    client.close()


in_child(child)
print(client.kv[name], list(client.service(name)), jobs.qsize())
for end in (lock.release, rlock.release, election.resign, items[0].done, items[1].done, client.close):
    end()
