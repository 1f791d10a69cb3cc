"""Counts the numbers that `rules` allows. Each further argument holds the number of blocked ones, and `settings`."""

import ast
import sys

import joblib
import numpy as np
import rules

import coterie
import coterie.array as da
import coterie.joblib
from coterie import bag

coterie.joblib.register()
engine, way, *steps = sys.argv[1:]
numbers = range(0, 30_000, 100)


def on_bag(**options):
    allowed = bag.from_sequence(numbers, npartitions=2).filter(rules.is_allowed)
    return allowed.count().compute(engine=engine, **options)


def on_pool(**options):
    with coterie.Pool(1, engine=engine, **options) as pool:
        return sum(pool.map(rules.is_allowed, numbers))


def on_executor(**options):
    with coterie.Executor(1, engine=engine, **options) as executor:
        return sum(executor.map(rules.is_allowed, numbers, chunksize=100))


def on_joblib(**options):
    with joblib.parallel_config("coterie", engine=engine, **options):
        return sum(joblib.Parallel(batch_size=100)(map(joblib.delayed(rules.is_allowed), numbers)))


def count_in_array():
    blocks = da.arange(0, 30_000, 100, chunks=100)
    return blocks.map_blocks(
        lambda block: np.array([*map(rules.is_allowed, block)]), meta=np.ones(0, bool)
    ).sum()


def on_array(**options):
    return count_in_array().compute(engine=engine, **options)


def on_block(**options):
    with coterie.use_engine(engine, **options):
        return int(count_in_array())


for size, settings in map(ast.literal_eval, steps):
    rules.BLOCKED = set(range(size))
    try:
        print(globals()[f"on_{way}"](**{} if settings is None else {"settings": settings}))
    except coterie.ConfigError as error:
        print(*str(error).splitlines())
