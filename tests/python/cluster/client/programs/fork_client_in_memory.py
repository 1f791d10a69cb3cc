import os

import coterie

client = coterie.connect("memory:forked")
lock = client.lock("door")
lock.acquire()
watch = client.watch("k")
child = os.fork()
if not child:
    for use in (
        lambda: client.kv.get("k"),
        lock.release,
        lambda: next(watch),
        lambda: client.lock("door").acquire(),
        client.status,
    ):
        try:
            use()
        except coterie.StoppedError as error:
            assert "connect again" in str(error)
        else:
            os._exit(1)
    assert lock.lost.is_set()
    client.close()
    del client, lock, watch, use
    with coterie.connect("memory:forked") as own:
        assert own.lock("door").acquire(timeout=30), "its memory is another one"
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
assert not client.lock("door").acquire(blocking=False)
lock.release()
print("done")
