"""The prelude of an `Interpreter`: clients that write, count under a lock and watch, until `finish` is called."""

import threading
from concurrent.futures import ThreadPoolExecutor

import coterie  # noqa: F401 - for the expressions of the test

stopping = threading.Event()
rounds = []


def work(client, name):
    with client.watch(prefix=f"{name}/") as watch:
        while not stopping.is_set():
            number = len(rounds)
            items = {f"{name}/{number}/{part}": "value" for part in range(3)}
            client.kv.put_many(items)
            with client.lock("counter", ttl=120):
                client.kv["count"] = str(int(client.kv.get("count", "0")) + 1)
            assert [next(watch).key.decode() for _ in items] == list(items)
            rounds.append(number)


def begin(client, name):
    return ThreadPoolExecutor(1).submit(work, client, name)


def finish(load):
    stopping.set()
    load.result()
    return len(rounds)
