"""Handles the exceptions of tasks on Ray. The argument is an address, or "local"."""

import contextlib
import gc
import sys

import coterie
import coterie.array as da
from coterie import bag
from coterie._distributed import local_ray

engine = sys.argv[1]
if engine == "local":
    local_ray.start(2)
    engine = "ray"


def fail(_):
    raise KeyError("expected")


numbers = bag.from_sequence(range(8), npartitions=8).map(fail)
with coterie.Pool(2, engine=engine) as pool:
    calls = [
        lambda: pool.map(fail, range(4)),
        lambda: numbers.compute(engine=engine),
        lambda: numbers.groupby(bool).compute(engine=engine, retries=1),
        lambda: da.ones(8, chunks=2).map_blocks(fail, dtype=float).sum().compute(engine=engine),
    ]
    # Canceling a task at the moment of its failure can abort the process, so give that several chances.
    for call in calls * 5:
        with contextlib.suppress(KeyError):
            call()
            raise AssertionError
        gc.collect()
    # Ray logs an unread exception when its task has ended and its reference is gone.
    assert pool.map(abs, range(8), 1) == list(range(8))
