"""Write a file, and leave it open. The test appends the last line."""

# ruff: noqa: F401 - the appended code uses the imports
import asyncio

import coterie
from coterie import aio, balance, raft, sim


def double(x):
    return 2 * x


class Silent(sim.Process):
    def __init__(self, id):
        self.id = id


async def in_a_loop():
    global pool, result
    async with aio.Pool(2) as pool:
        result = await pool.map(double, [1, 2])


out = open("out.txt", "w")  # noqa: SIM115 - the exit has to flush it
out.write("written")
