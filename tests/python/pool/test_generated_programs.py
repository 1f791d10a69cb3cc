"""Generated programs give the same results, files and log lines with the standard library's pools and with ours.

``COTERIE_POOL_SEEDS=200 pytest tests/python/pool/test_generated_programs.py`` tries more programs. A failure names the
directory that has both versions of the program.
"""

from __future__ import annotations

import os
import random
import sys
import textwrap
from pathlib import Path

import pytest

from support.programs import read_program, run_python
from support.systems import start_methods
from support.waiting import TIMEOUT

SEEDS = int(os.environ.get("COTERIE_POOL_SEEDS", "12"))
OURS = """
import functools
from coterie import Executor, Pool
ThreadPool, ThreadExecutor = (functools.partial(kind, backend="thread") for kind in (Pool, Executor))
"""
THEIRS = """
import multiprocessing
from multiprocessing import Pool
from multiprocessing.pool import ThreadPool
from concurrent.futures import ProcessPoolExecutor as Executor, ThreadPoolExecutor as ThreadExecutor
"""
COMMON = read_program(__file__, "head_of_generated_programs.py")


class Program:
    """A program that uses one pool or executor with two workers, and has only one right result."""

    def __init__(self, seed: int, method: str) -> None:
        self.random = chance = random.Random(seed)
        self.items = self.callbacks = 0
        kind = ["Pool", "ThreadPool", "Pool", "Executor", "Pool", "ThreadExecutor"][seed % 6]
        is_pool = kind.endswith("Pool")
        end = chance.choice(["join", "terminate", "with"]) if is_pool else "shutdown"
        # Our spawned workers forward records to the program's handlers, which the standard library's do not.
        logs = chance.choice(["nowhere", "program" if method == "fork" else "nowhere", "initializer"])
        # A stuck process is killed, and timing then decides which workers run their exit handlers.
        options = (
            f"initializer=begin, initargs=({logs == 'initializer'}, {end in ('join', 'shutdown')}, *shared)"
        )
        self.lines = [
            "shared = rows, barrier, main = context.Queue(), context.Barrier(2), os.getpid()",
            "logging.basicConfig(filename='program.log')" if logs == "program" else "",
            f"pool = {kind}(2, {options})",
            # Both workers exist from here on, also in executors that start them on demand.
            "[each.get() for each in [pool.apply_async(meet) for _ in 'ab']]"
            if is_pool
            else "[each.result() for each in [pool.submit(meet) for _ in 'ab']]",
            "threading.Thread(target=lambda: received.extend(rows.get() for _ in range(TOTAL))).start()",
        ]
        for _ in range(chance.randint(3, 7)):
            self.lines.append(self._pool_operation() if is_pool else self._executor_operation())
        self.lines = [f"TOTAL = {self.items}", *self.lines, *self._end(end, kind)]
        self.lines += [
            f"until(lambda: len(received) == {self.items})",
            "print([outcome(get) for get in later], sorted(called, key=str), sorted(received))",
        ]

    def _take(self, count: int) -> range:
        self.items += count
        return range(self.items - count + 1, self.items + 1)

    def _input(self) -> tuple[str, int]:
        items = self._take(self.random.choice([0, 1, 6, 7, 40, 150]))
        return self.random.choice(["{}", "list({})", "(x for x in {})"]).format(items), len(items)

    def _pool_operation(self) -> str:
        choose = self.random.choice
        name = choose(["map", "map_async", "apply_async", "unread", "half", "kept", "throttled"])
        callbacks = choose(["", ", callback=called.append, error_callback=lambda e: called.append(repr(e))"])
        keep = choose(["{}", "later.append({}.get)"])
        if name == "apply_async":
            self.callbacks += bool(callbacks)
            return keep.format(f"pool.apply_async(task, ({choose([1, -1]) * self._take(1)[0]},){callbacks})")
        (items, count), size, imap = self._input(), choose([1, 1, 3]), choose(["imap", "imap_unordered"])
        if name == "map":
            return f"print(pool.map(task, {items}, {choose([None, size])}))"
        if name == "map_async":
            self.callbacks += bool(callbacks and count)
            return keep.format(f"pool.map_async(task, {items}{callbacks})")
        return {
            "unread": f"pool.{imap}(task, {items}, {size})",
            "half": f"print(list(itertools.islice(pool.imap(task, {items}, {size}), {count // 2})))",
            "kept": f"later.append(lambda it=pool.{imap}(task, {items}, {size}): sorted(itertools.islice(it, {count})))",
            "throttled": "room = threading.Semaphore(3)\n"
            f"print(sorted(room.release() or x for x in pool.{imap}(task, throttled({items}, room), {size})))",
        }[name]

    def _executor_operation(self) -> str:
        choose = self.random.choice
        if choose([True, False]):
            call = f"pool.submit(task, {choose([1, -1]) * self._take(1)[0]})"
            callback = "{}.add_done_callback(lambda done: called.append(outcome(done.result)))"
            return choose(["{}", "later.append({}.result)", callback]).format(call)
        call = f"pool.map(task, {self._input()[0]}, chunksize={choose([1, 3])})"
        return choose(["{}", "print(list({}))", "later.append(lambda it={}: list(it))"]).format(call)

    def _end(self, end: str, kind: str) -> list[str]:
        if end in ("join", "shutdown"):
            return ["pool.close(); pool.join()" if end == "join" else "with pool: pass"]
        return [
            # All tasks have begun, and have finished once both workers meet. Nobody has asked for their results.
            f"until(lambda: len(received) == {self.items} and len(called) == {self.callbacks})",
            "[each.get() for each in [pool.apply_async(meet) for _ in 'ab']]",
            f"stuck = pool.apply_async(time.sleep, (600,), error_callback={'print' if kind == 'Pool' else None})",
            "pool.terminate()" if end == "terminate" else "with pool: pass",
            "print(stuck.ready())",
        ]


def run(directory: Path, source: str) -> dict[str, list[str]]:
    """Run a program, and return the lines of its output and of its files."""
    directory.mkdir()
    (directory / "program.py").write_text(source)
    done = run_python("-W", "ignore::DeprecationWarning", "program.py", cwd=directory, timeout=TIMEOUT)
    assert done.returncode == 0, f"{directory}: {done.stderr}"
    files = {path.name: path.read_text() for path in directory.iterdir() if path.suffix != ".py"}
    unordered = {name: sorted(text.splitlines()) for name, text in {**files, "stderr": done.stderr}.items()}
    return {**unordered, "stdout": done.stdout.splitlines()}


@pytest.mark.slow
@pytest.mark.parametrize("method", start_methods("fork", "spawn"))
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_program_behaves_as_with_the_standard_library(seed: int, method: str, tmp_path: Path) -> None:
    if method == "fork" and sys.platform != "linux":
        pytest.skip("only Linux forks by default")
    choice = f"multiprocessing.set_start_method({method!r})"

    def source(pools: str, first_line: str) -> str:
        lines = [
            first_line,
            f"context = multiprocessing.get_context({method!r})",
            *Program(seed, method).lines,
        ]
        return f"{pools}{COMMON}if __name__ == '__main__':\n" + textwrap.indent(
            "\n".join(lines) + "\n", "    "
        )

    ours = run(tmp_path / "ours", source(OURS, "" if method == "fork" else choice))
    assert ours == run(tmp_path / "theirs", source(THEIRS, choice)), tmp_path
