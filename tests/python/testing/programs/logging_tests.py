"""Simulated tests that log and print in each run, and fail in one."""

import itertools
import logging

from coterie import sim, testing

runs = itertools.count()


def check(world, name, is_wrong):
    logging.getLogger("shop").warning("logged by %s, seed %d", name, world.seed)
    print(f"printed by {name}, seed {world.seed}")
    world.run(1)
    assert not is_wrong


@testing.worlds(sim.Process, seeds=5, seconds=2)
def test_protocol(world):
    check(world, "protocol", world.seed == 3)


@testing.actors(seeds=5)
def test_application(world):
    check(world, "application", world.seed == 3)


@testing.actors(seeds=5)
def test_once(world):
    is_wrong = next(runs) == 3
    check(world, "the only failure" if is_wrong else "a pass", is_wrong)
