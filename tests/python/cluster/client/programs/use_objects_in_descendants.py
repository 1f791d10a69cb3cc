import os

from forking import fails, in_child, name, settings

import coterie

client = coterie.connect(**settings)
kv, lock, jobs = client.kv, client.lock(name), client.queue(name)
prices, visits = client.object(name, dict), client.counter(name)


def use(number):
    assert (prices.get("tea", 0), visits.value) == (number, number)
    with lock:
        kv[name] = str(visits.add())
    prices["tea"] = number + 1
    assert prices["tea"] == number + 1
    jobs.put(str(number))
    with jobs.get(timeout=60) as job:
        assert int(job.value) == number


def child():
    assert prices["tea"] == 1
    use(1)
    in_child(lambda: use(2))
    client.close()
    in_child(lambda: fails(lambda: kv.get(name)) or os._exit(1))


use(0)
in_child(child)
print(kv[name], visits.add(), prices.pop("tea"), jobs.qsize())
