import argparse
import dataclasses
import enum
import functools
import multiprocessing
import pathlib

import coterie
from coterie import bag

SCALE = 1
UNSET = object()
NAMES = {1: UNSET}


class Planet(enum.Enum):
    EARTH = 6, 0

    def __init__(self, mass, radius):
        self.mass = mass


@dataclasses.dataclass(order=True)
class Rule:
    size: int
    offset = 0

    def apply(self):
        return self.offset + SCALE


def scaled(x):
    return x * SCALE


@functools.cache
def cached(x):
    return x * SCALE


def late(x):
    return NAMES[x] is UNSET, ARGUMENTS.path.name, guarded(), Planet.EARTH


def pairs(x):
    return [(scaled(x), 1)]


if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    SCALE = 10
    NAMES[2] = "two"
    Rule.offset = 5
    ARGUMENTS = argparse.Namespace(path=pathlib.Path("data"))

    def guarded():
        return SCALE

    numbers = bag.from_sequence([1, 2], npartitions=2)
    bags = [
        numbers.map(scaled),
        numbers.map(lambda x: scaled(x) + 1),
        numbers.map(cached),
        numbers.map(late),
        numbers.map(Rule).groupby(lambda rule: scaled(rule.size)),
        bag.from_sequence([Rule(1)], npartitions=1).map(Rule.apply),
    ]
    spawned, here = bag.compute(*bags, processes=2), bag.compute(*bags, scheduler="sync")
    assert [*map(sorted, spawned)] == [*map(sorted, here)], spawned
    print(spawned[0], sorted(coterie.mapreduce(pairs, sum, [1, 2], processes=1).items()))
