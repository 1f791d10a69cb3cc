"""Reads a changed global in workers that cannot be forked, and then follows each remedy of the warning."""

import multiprocessing
import string
import sys

import coterie
from coterie import bag
from coterie._pool import forks


def change():
    string.digits = "changed"


def read(_):
    return string.digits


def on_pool(**options):
    with coterie.Pool(1, **options) as pool:
        return pool.apply(read, [0])


def on_executor(**options):
    with coterie.Executor(1, **options) as executor:
        return executor.submit(read, 0).result()


def on_bag(**options):
    element = bag.from_sequence([0]).map(read)
    if not options:
        return element.compute(processes=1)[0]
    with coterie.Pool(1, **options) as pool:
        return element.compute(engine=pool)[0]


if __name__ == "__main__":
    forks.obstacle = lambda: "native threads"
    call = globals()[f"on_{sys.argv[1]}"]
    change()
    print(call(), call(initializer=change), call(**{sys.argv[2]: multiprocessing.get_context("fork")}))
