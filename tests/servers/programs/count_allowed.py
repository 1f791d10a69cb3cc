"""Twice counts the numbers that `rules` allows, for each number of blocked ones. Prints the counts and all warnings."""

import sys
import warnings

import joblib
import numpy as np
import rules

import coterie
import coterie.array as da
import coterie.joblib
from coterie import bag

coterie.joblib.register()
engine, way, *sizes = sys.argv[1:]
numbers = range(0, 30_000, 100)
elements = bag.from_sequence(numbers, npartitions=2)


def on_pool(*initializer):
    with coterie.Pool(1, *initializer, engine=engine) as pool:
        return sum(pool.map(rules.is_allowed, numbers))


def on_executor():
    with coterie.Executor(1, engine=engine) as executor:
        return sum(executor.map(rules.is_allowed, numbers, chunksize=100))


def on_joblib():
    with joblib.parallel_config("coterie", engine=engine):
        return sum(joblib.Parallel(batch_size=100)(map(joblib.delayed(rules.is_allowed), numbers)))


def with_argument():
    blocked, rules.BLOCKED = rules.BLOCKED, set()  # as the warning advises
    count = elements.map(lambda number, blocked: rules.is_allowed(number) and number not in blocked, blocked)
    return count.sum().compute(engine=engine)


def on_array():
    blocks = da.arange(0, 30_000, 100, chunks=100)
    allowed = blocks.map_blocks(lambda block: np.array(list(map(rules.is_allowed, block))), dtype=bool)
    return allowed.sum().compute(engine=engine)


WAYS = {
    "bag": lambda: elements.filter(rules.is_allowed).count().compute(engine=engine),
    "array": on_array,
    "pool": on_pool,
    "executor": on_executor,
    "joblib": on_joblib,
    "argument": with_argument,
    "loading": lambda: elements.filter(rules.is_allowed_after_loading).count().compute(engine=engine),
    "initializer": lambda: on_pool(rules.block, [len(rules.BLOCKED)]),
}
warnings.simplefilter("ignore")
warnings.simplefilter("always", RuntimeWarning)
warnings.showwarning = lambda message, *_: print(message)
for number in range(30_000):
    rules.is_allowed(number)
for size in sizes:
    for _ in range(2):
        rules.block(int(size))
        print(WAYS[way]())
