import asyncio
import multiprocessing

from forking import in_child, name, settings

import coterie
import coterie.aio


async def use(client, jobs, prices, visits):
    assert (await prices.synced())["tea"] == 3
    await jobs.put(str(await prices.get("tea")))
    await client.kv.put(name, str(await visits.add()))


def task(*shared):
    asyncio.run(use(*shared))


async def open_all():
    client = coterie.aio.connect(**settings)
    prices = await client.object(name, dict)
    await prices.update(tea=3)
    return client, client.queue(name), prices, await client.counter(name)


if __name__ == "__main__":
    shared = asyncio.run(open_all())
    in_child(lambda: task(*shared))
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        pool.apply(task, shared), pool.apply(task, shared)
    with coterie.connect(**settings) as client:
        print(client.kv[name], client.queue(name).qsize())
