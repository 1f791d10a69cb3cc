import asyncio
import sys

import coterie.aio

other = coterie.connect(f"memory:{sys.argv[1]}")
other.kv["a"] = "1"


async def main():
    async with coterie.aio.connect(f"memory:{sys.argv[1]}") as client:
        web = await client.service("web")
        await web.register("10.0.0.5:80")
        work = asyncio.create_task(client.queue("jobs").get())
        await asyncio.sleep(0.05)
    [error] = await asyncio.gather(work, return_exceptions=True)
    assert isinstance(error, (coterie.StoppedError, coterie.LockLostError))


for _ in range(5):
    asyncio.run(main())
