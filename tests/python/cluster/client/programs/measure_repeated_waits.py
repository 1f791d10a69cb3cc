import asyncio
import os

import coterie.aio


def resident():
    with open("/proc/self/statm") as pages:
        return int(pages.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def main():
    async with coterie.aio.connect("memory:") as client, client.lock("task") as lock:
        before = resident()
        for _ in range(30_000):
            await lock.lost.wait(0)
        print(resident() - before)


with coterie.connect("memory:") as client, client.lock("thread") as lock:
    before = resident()
    for _ in range(30_000):
        lock.lost.wait(0)
    print(resident() - before)
asyncio.run(main())
