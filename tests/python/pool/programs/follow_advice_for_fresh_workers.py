"""Reads a changed global in workers that cannot be forked, and then follows each remedy of the error."""

import sys

import rules

import coterie
from coterie import bag
from coterie._pool import forks


def read(_):
    return rules.LIMIT


def on_pool(**options):
    with coterie.Pool(1, **options) as pool:
        return pool.apply(read, [0])


def on_executor(**options):
    with coterie.Executor(1, **options) as executor:
        return executor.submit(read, 0).result()


def on_spawning_executor(**options):
    return on_executor(max_tasks_per_child=1, **options)


def on_bag(**options):
    return bag.from_sequence([0]).map(read).compute(processes=1, **options)[0]


if __name__ == "__main__":
    forks.obstacle = lambda: "native threads"
    call = globals()[f"on_{sys.argv[1]}"]
    rules.LIMIT = 90
    try:
        call()
    except coterie.ConfigError as error:
        # The standard library's executor spawns too, so the lock is each process's own there.
        names = "rules.LIMIT." if call is on_spawning_executor else "rules.LIMIT, rules.lock."
        print("refused" if f"program's: {names}" in str(error) else error)
    print(call(settings=["rules.LIMIT"]), call(settings=[]))
