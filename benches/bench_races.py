"""How fast `coterie.testing.actors`, frontrun and simloop find races, and pass correct programs.

Each tool has its default search, and runs in a process of its own. Coterie varies only the order, and simloop, which has
no default, gets Coterie's 500 seeds. The times include the report, but not the imports.
"""

import asyncio
import inspect
import json
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any

from figures import record

Function = Callable[..., Any]

DIRECTORY = tempfile.TemporaryDirectory()
DATABASE = str(Path(DIRECTORY.name, "race.db"))
TIMEOUT = 120
ROUNDS = 3


def new_state() -> SimpleNamespace:
    return SimpleNamespace(count=0, price=3, cached=None, first=threading.Lock(), second=threading.Lock())


def add(state: SimpleNamespace) -> None:
    count = state.count
    state.count = count + 1


def add_under_lock(state: SimpleNamespace) -> None:
    with state.first:
        add(state)


def add_late(state: SimpleNamespace) -> None:
    fields = []
    for number in range(1000):
        fields.append(str(number))  # noqa: PERF401 - each is a statement
    add(state)


def fill_cache(state: SimpleNamespace) -> None:
    price = state.price
    state.cached = price


def raise_price(state: SimpleNamespace) -> None:
    state.price = 4
    state.cached = None


def lock_forward(state: SimpleNamespace) -> None:
    with state.first, state.second:
        add(state)


def lock_backward(state: SimpleNamespace) -> None:
    with state.second, state.first:
        add(state)


def new_database() -> str:
    with closing(sqlite3.connect(DATABASE, isolation_level=None)) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS counter (id INTEGER PRIMARY KEY, count)")
        connection.execute("REPLACE INTO counter VALUES (1, 0)")
    return DATABASE


def read_row(database: str) -> int:
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        return connection.execute("SELECT count FROM counter WHERE id = 1").fetchone()[0]


def add_to_row(database: str) -> None:
    count = read_row(database)
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("UPDATE counter SET count = ? WHERE id = 1", [count + 1])


async def visit(state: SimpleNamespace) -> None:
    count = state.count
    await asyncio.sleep(0)
    state.count = count + 1


async def visit_late(state: SimpleNamespace) -> None:
    for _ in range(3):
        await asyncio.sleep(0)
    await visit(state)


async def visit_at_once(state: SimpleNamespace) -> None:
    await asyncio.sleep(0)
    state.count += 1


def counts_two(state: SimpleNamespace) -> bool:
    return state.count == 2


#: The state, the workers and the invariant of each program.
PROGRAMS = {
    "Lost update between threads": (new_state, [add, add], counts_two),
    "The same after 1,000 statements": (new_state, [add_late, add_late], counts_two),
    "Stale cache entry": (new_state, [fill_cache, raise_price], lambda state: state.cached != 3),
    "Two locks in opposite orders": (new_state, [lock_forward, lock_backward], counts_two),
    "Lost update in SQLite": (
        new_database,
        [add_to_row, add_to_row],
        lambda database: read_row(database) == 2,
    ),
    "Lost update between asyncio tasks": (new_state, [visit, visit_late], counts_two),
    "Correct threads": (new_state, [add_under_lock, add_under_lock], counts_two),
    "Correct asyncio tasks": (new_state, [visit_at_once, visit_at_once], counts_two),
}


async def gather(workers: list[Function], state: object) -> None:
    await asyncio.gather(*(worker(state) for worker in workers))


def with_coterie(setup: Function, workers: list[Function], holds: Function) -> Callable[[], bool] | None:
    from coterie.testing import actors  # noqa: PLC0415 - each process imports only its own tool

    @actors(faults=[], interruptible=[__name__])
    def test(world: Any) -> None:
        state = setup()
        if inspect.iscoroutinefunction(workers[0]):
            world.start(gather, workers, state)
        else:
            for worker in workers:
                world.start(worker, state)
        world.run()
        assert holds(state)

    def fails() -> bool:
        try:
            test()
        except Exception:  # noqa: BLE001 - a deadlock is no AssertionError
            return True
        return False

    return fails


def with_frontrun(setup: Function, workers: list[Function], holds: Function) -> Callable[[], bool] | None:
    from frontrun import explore  # noqa: PLC0415 - as above

    def fails() -> bool:
        result = explore(setup=setup, workers=workers, invariant=holds)
        return not (asyncio.run(result) if inspect.iscoroutine(result) else result).property_holds

    return fails


def with_simloop(setup: Function, workers: list[Function], holds: Function) -> Callable[[], bool] | None:
    from simloop import explore  # noqa: PLC0415 - as above

    async def workload() -> None:
        await gather(workers, state := setup())
        assert holds(state)

    # It has no threads.
    return (
        (lambda: explore(workload, range(500)) is not None)
        if inspect.iscoroutinefunction(workers[0])
        else None
    )


TOOLS = {"Coterie": with_coterie, "frontrun": with_frontrun, "simloop": with_simloop}


def measure(tool: str, program: str) -> float | None:
    """Return the seconds until a tool's verdict, or None if it cannot express the program. A wrong verdict raises."""
    if (fails := TOOLS[tool](*PROGRAMS[program])) is None:
        return None
    began = time.perf_counter()
    if fails() == program.startswith("Correct"):
        raise RuntimeError(f"{tool} gives the wrong verdict on {program!r}")
    return time.perf_counter() - began


def in_new_process(tool: str, program: str) -> float | None:
    # frontrun's command preloads the library that shows it the use of files.
    launcher = [str(Path(sys.executable).with_name("frontrun"))] if tool == "frontrun" else []
    command = [*launcher, sys.executable, __file__, tool, program]
    return json.loads(subprocess.check_output(command, timeout=TIMEOUT))


def main() -> None:
    if sys.argv[1:]:
        print(json.dumps(measure(*sys.argv[1:])))
        return
    for program in PROGRAMS:
        rounds = [{tool: in_new_process(tool, program) for tool in TOOLS} for _ in range(ROUNDS)]
        times = {tool: [each[tool] for each in rounds] for tool in TOOLS if rounds[0][tool] is not None}
        medians = (f"{tool} {median(seconds):.2f} s" for tool, seconds in times.items())
        print(f"{program:36}{', '.join(medians)}", flush=True)
        ours = times.pop("Coterie")
        for peer, theirs in times.items():
            record(program, peer, "s", theirs=theirs, ours=ours)


if __name__ == "__main__":
    main()
