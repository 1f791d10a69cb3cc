import contextlib
import os
import signal
import sys
import threading

import coterie.array as da

begun, go_on = threading.Event(), threading.Event()


def work(block, block_id):
    if block_id == (0,):
        begun.wait()
        raise KeyError
    begun.set()
    go_on.wait()
    return block


def compute():
    with contextlib.suppress(KeyError):
        da.ones(2, chunks=1).map_blocks(work, meta=da.ones(1).compute()).compute(threads=2)


# After this failure, the process waits for functions when it ends.
with contextlib.suppress(KeyError):
    da.ones(1).map_blocks(lambda block: {}[0], meta=da.ones(1).compute()).compute()
threading.Thread(target=compute).start()
begun.wait()
if (child := os.fork()) == 0:
    signal.alarm(10)
    sys.exit()
print(os.waitpid(child, 0)[1])
go_on.set()
