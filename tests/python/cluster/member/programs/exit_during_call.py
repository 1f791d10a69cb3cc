"""Exit in a forked child, and then during a call. The test appends the last line."""

import asyncio
import os
import sys
import time

import coterie.aio
from coterie._base.awaitables import in_thread


async def start(name):
    await coterie.aio.Proxy("127.0.0.1:0", ["127.0.0.1:1"])
    return await coterie.aio.Member(
        name, listen="127.0.0.1:0", data_dir=name, secret=b"a secret of some length"
    )


loop = asyncio.new_event_loop()
member = loop.run_until_complete(start("a"))
if not (child := os.fork()):
    asyncio.run(start("b"))
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
task = loop.create_task(in_thread(lambda: time.sleep(0.1) or print("finished")))  # noqa: RUF006 - a global refers to it
loop.run_until_complete(asyncio.sleep(0))
