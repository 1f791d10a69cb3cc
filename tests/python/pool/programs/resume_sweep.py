"""Maps over sets of strings with a checkpoint. Arguments: the checkpoint, the number of items, and a mode.

It prints each index that is delivered. A mode that ends by itself then prints how many items have run.
"""

import functools
import os
import resource
import sys
import time
from pathlib import Path

import coterie

directory, count, mode = sys.argv[1], int(sys.argv[2]), sys.argv[3]
# Where space runs out, the other items wait until the first is delivered. Otherwise the first write might hold them all.
is_short_of_space = mode in ("limit", "small disk")
delivered = Path(directory, "delivered")


def describe(prefix, item):
    index, names = item
    if mode == "hang" and index >= count // 2:
        time.sleep(100)
    if mode == "slow":
        time.sleep(0.001)
    while is_short_of_space and index and not delivered.exists():
        time.sleep(0.01)
    return index, prefix, sorted(names), bytes(10_000)


items = [(index, {"red", "green", "blue", str(index)}) for index in range(count)]
function = functools.partial(describe, {name: len(name) for name in {"north", "south", "east", "west"}})  # noqa: PLC0208
with coterie.Pool(2) as pool:
    if mode == "limit":
        resource.setrlimit(resource.RLIMIT_FSIZE, (300_000, 300_000))
    try:
        for position, result in enumerate(pool.imap(function, items, checkpoint=directory)):
            assert result == (position, function.args[0], sorted(items[position][1]), bytes(10_000))
            print(position, flush=True)
            if is_short_of_space:
                delivered.touch()
            if mode == "fork" and position == 1:
                if not (child := os.fork()):
                    sys.exit()
                os.waitpid(child, 0)
                mode = "die"
            if mode == "die" and position == count // 2:
                os._exit(0)
    except coterie.StorageError as error:
        print(error)
    else:
        print(pool.stats().done)
delivered.unlink(missing_ok=True)
