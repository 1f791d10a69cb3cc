"""Spawned workers import the script again. A bag's functions still see what the script has set under its guard."""

from __future__ import annotations

from pathlib import Path

import pytest
from programs import output_of

pytestmark = [pytest.mark.slow, pytest.mark.ci]

SETTINGS = """
import argparse, dataclasses, enum, functools, multiprocessing, operator, pathlib
import coterie
from coterie import bag

SCALE = 1
UNSET = object()
NAMES = {1: UNSET}

class Planet(enum.Enum):
    EARTH = 6, 0
    def __init__(self, mass, radius): self.mass = mass

@dataclasses.dataclass(order=True)
class Rule:
    size: int
    offset = 0
    def apply(self): return self.offset + SCALE

def scaled(x): return x * SCALE

@functools.cache
def cached(x): return x * SCALE

def late(x): return NAMES[x] is UNSET, ARGUMENTS.path.name, guarded(), Planet.EARTH
def pairs(x): return [(scaled(x), 1)]

if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    SCALE = 10
    NAMES[2] = "two"
    Rule.offset = 5
    ARGUMENTS = argparse.Namespace(path=pathlib.Path("data"))
    def guarded(): return SCALE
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
"""

CONNECTION = """
import multiprocessing, socket, warnings
from coterie import bag

connection = socket.socket()
connection.bind(("127.0.0.1", 0))

def port(_): return connection.getsockname()[1]

if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    with connection, warnings.catch_warnings(record=True) as caught:
        [theirs] = bag.from_sequence([0]).map(port).compute(processes=1)
        print(theirs != port(0), *(each.message for each in caught))
"""

MARKERS = """
class Marker:
    def __init__(self, name): self.name = name

class Slotted:
    __slots__ = ("name",)
    def __init__(self, name): self.name = name

SKIP, END, EMPTY, LEVEL = object(), Marker("end"), Slotted("empty"), Marker("low")

def parse(text): return {"#": SKIP, ".": END, "": EMPTY}.get(text, text)
"""

USER_OF_MARKERS = """
import dataclasses, multiprocessing
from dataclasses import MISSING
from coterie import bag
from markers import EMPTY, END as STOP, LEVEL, SKIP, parse

def kind(text, stop=STOP):
    value = parse(text)
    return value is SKIP, value is stop, value is EMPTY, dataclasses.field().default is MISSING, LEVEL.name, LATE.name

if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    LEVEL.name = "high"
    LATE = type(LEVEL)("late")
    kinds = bag.from_sequence(["#", ".", "", "word"]).map(kind)
    assert kinds.compute(processes=1) == kinds.compute(scheduler="sync")
    print(bag.from_sequence(["#", "word"]).map(parse).filter(lambda x: x is not SKIP).compute(processes=1))
"""


def test_functions_see_the_globals_that_a_script_sets_under_its_guard(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SETTINGS)
    assert output_of(tmp_path / "script.py") == "[10, 20] [(10, 1), (20, 1)]\n"


def test_a_function_that_uses_a_connection_gets_the_workers_own_and_a_warning(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(CONNECTION)
    assert output_of(tmp_path / "script.py").startswith("True port uses a global that cannot be sent")


def test_a_sentinel_that_the_script_has_imported_keeps_its_identity(tmp_path: Path) -> None:
    (tmp_path / "markers.py").write_text(MARKERS)
    (tmp_path / "script.py").write_text(USER_OF_MARKERS)
    assert output_of(tmp_path / "script.py") == "['word']\n"


PLANS = """
import dataclasses

class Plan:
    def __init__(self, features):
        self.features = features

@dataclasses.dataclass(frozen=True)
class Region:
    name: str

FREE, PAID, LOOP = Plan(["mail"]), Plan(["mail", "phone"]), Plan([])
LOOP.features.append(LOOP)
OTHERS = {"team": Plan({"seats"}), "trial": Plan([])}
EUROPE, NOTHING, RULE = Region("eu"), {}, Plan(FREE)

def find(): return [PAID, OTHERS["team"], OTHERS["trial"], EUROPE, NOTHING, FREE, LOOP]
"""

USER_OF_PLANS = """
import multiprocessing, operator, warnings
from coterie import bag
from plans import EUROPE, LOOP, NOTHING, OTHERS, PAID, RULE, find
import plans

WANTED = {plans.FREE}

def compare(_):
    ours = [PAID, OTHERS["team"], CHOSEN, EUROPE, NOTHING, *WANTED, LOOP]
    return *map(operator.is_, ours, find()), PAID.features, RULE.features is CHOSEN, plans.FREE.features

if __name__ == "__main__":
    warnings.simplefilter("error", RuntimeWarning)
    multiprocessing.set_start_method("spawn")
    PAID.features.append("fax")
    RULE.features = CHOSEN = OTHERS["trial"]
    print(compare(0), *bag.from_sequence([0]).map(compare).compute(processes=1), sep="\\n")
"""


def test_imported_objects_keep_their_identity_and_get_the_scripts_changes(tmp_path: Path) -> None:
    (tmp_path / "plans.py").write_text(PLANS)
    (tmp_path / "script.py").write_text(USER_OF_PLANS)
    here, spawned = output_of(tmp_path / "script.py").splitlines()
    assert spawned == here
