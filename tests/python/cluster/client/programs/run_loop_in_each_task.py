import asyncio
import multiprocessing

from forking import fails, name, settings

import coterie
import coterie.aio


async def use(client, kv, jobs, prices, visits):
    assert fails(lambda: prices["tea"]), "the copy of an earlier loop would be stale"
    assert await client.lock(name).acquire(timeout=60), "the end of an earlier loop has released it"
    async with prices:
        await prices.update(tea=prices["tea"] + 1)
    await jobs.put("job")
    async with await jobs.get(timeout=60):
        await kv.put(name, str(count := await visits.add()))
    return count


def task(*shared):
    return asyncio.run(use(*shared))


async def main():
    async with coterie.aio.connect(**settings) as client:
        prices = await client.object(name, dict, linearizable=False)
        await prices.update(tea=0)
        shared = client, client.kv, client.queue(name), prices, await client.counter(name)
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            print(await asyncio.to_thread(pool.starmap, task, [shared] * 6, 3))
        print(await client.kv.get(name), await prices.pop("tea"))


if __name__ == "__main__":
    asyncio.run(main())
