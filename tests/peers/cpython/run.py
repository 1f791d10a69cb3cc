"""Run CPython's own tests of pools and executors on Coterie's.

Each test runs in a process of its own with a deadline, so a test that hangs does not stop the others.
`exceptions.toml` lists the tests that may fail, with the reasons. The run fails if any other test fails, or
if a test passes that should always fail.

The tests are those of the interpreter that runs this script. If it lacks ``test.test_concurrent_futures``, as
many builds do, it gets Debian's copy for the same version.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import os
import queue
import re
import select
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).parent
MODES = ("fork", "spawn", "forkserver", "thread")
# Seconds for a test that is known not to end.
ENDLESS = 10.0
# If a mode has fewer tests than this, the suite has failed to find some.
TESTS_MIN = {"fork": 40, "spawn": 40, "forkserver": 40, "thread": 20}


class Listed(NamedTuple):
    """A test's entry in `exceptions.toml`."""

    why: str
    always: bool = True
    ends: bool = True

    @classmethod
    def read(cls, told: str | dict[str, Any]) -> Listed:
        return cls(told) if isinstance(told, str) else cls(**told)


class Verdict(NamedTuple):
    """The result of one test."""

    name: str
    word: str  # passed, skipped, failed, hung
    seconds: float
    said: str


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--modes", default=",".join(MODES), help="start methods, and thread (default: %(default)s)"
    )
    parser.add_argument("--only", default="", help="a regular expression: run only tests whose name it finds")
    parser.add_argument("--jobs", type=int, default=4, help="how many tests at once (default: %(default)s)")
    parser.add_argument(
        "--deadline", type=float, default=120, help="seconds for each test (default: %(default)s)"
    )
    parser.add_argument("--verbose", action="store_true", help="a line for each test")
    options = parser.parse_args()
    path = module_path()
    surprises = sum(run_mode(mode, path, options) for mode in options.modes.split(","))
    print(
        "as expected" if not surprises else f"{surprises} tests are not as {HERE.name}/exceptions.toml says"
    )
    return surprises != 0


def run_mode(mode: str, path: str, options: argparse.Namespace) -> int:
    environment = dict(os.environ, COTERIE_CPYTHON_MODE=mode, PYTHONPATH=path)
    names = test_names(environment)
    if len(names) < TESTS_MIN[mode]:
        sys.exit(f"{mode}: only {len(names)} tests were found: {names}")
    listed = exceptions(mode)
    chosen = [name for name in names if re.search(options.only, name)]

    def run(name: str) -> Verdict:
        ends = name not in listed or listed[name].ends
        server = idle.get()
        try:
            return run_test(name, server, options.deadline if ends else ENDLESS)
        finally:
            idle.put(server)

    counted: Counter[str] = Counter()
    surprises = 0
    idle: queue.SimpleQueue[subprocess.Popen[bytes]] = queue.SimpleQueue()
    with contextlib.ExitStack() as servers, ThreadPoolExecutor(options.jobs) as threads:
        for _ in range(options.jobs):
            command, pipe = [sys.executable, HERE / "server.py"], subprocess.PIPE
            idle.put(
                servers.enter_context(subprocess.Popen(command, 0, env=environment, stdin=pipe, stdout=pipe))
            )
        for verdict in threads.map(run, chosen):
            word, surprising = judge(verdict, listed.get(verdict.name))
            counted[word] += 1
            surprises += surprising
            if surprising or options.verbose:
                print(f"  {mode} {verdict.name}: {word} in {verdict.seconds:.1f} s", flush=True)
            if surprising and verdict.said:
                print("    | " + "\n    | ".join(verdict.said.splitlines()[-25:]), flush=True)
    forgotten = sorted(set(listed) - set(names))
    if forgotten:
        print(f"  {mode}: listed, but this Python has no such test: {', '.join(forgotten)}")
    counts = ", ".join(f"{count} {word}" for word, count in sorted(counted.items()))
    print(f"{mode}: {len(chosen)} tests: {counts}", flush=True)
    return surprises


def judge(verdict: Verdict, listed: Listed | None) -> tuple[str, bool]:
    """The word under which a result is counted, and whether the result is unexpected."""
    word = verdict.word
    if listed is None:
        return word, word not in ("passed", "skipped")
    if word in ("passed", "skipped"):
        return (word, False) if not listed.always else (f"{word} though listed", True)
    if word == "hung" and listed.ends:
        return "hung though listed", True
    return "listed", False


def exceptions(mode: str) -> dict[str, Listed]:
    """The tests that may fail in this mode, with the reasons."""
    with (HERE / "exceptions.toml").open("rb") as file:
        tables: dict[str, dict[str, Any]] = tomllib.load(file)
    unknown = set(tables) - {"process", *MODES}
    if unknown:
        sys.exit(f"exceptions.toml: no such mode: {unknown}")
    shared = {} if mode == "thread" else tables.get("process", {})
    return {name: Listed.read(told) for name, told in {**shared, **tables.get(mode, {})}.items()}


def test_names(environment: dict[str, str]) -> list[str]:
    program = """
import suite, unittest
def names(tests):
    for test in tests:
        yield from names(test) if isinstance(test, unittest.TestSuite) else [test.id()]
print(*names(unittest.defaultTestLoader.loadTestsFromModule(suite)), sep="\\n")
"""
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        sys.exit(done.stderr)
    return sorted({line.removeprefix("suite.") for line in done.stdout.splitlines()})


def run_test(name: str, server: subprocess.Popen[bytes], deadline: float) -> Verdict:
    """Run a test in a child of `server.py`."""
    assert server.stdin is not None
    assert server.stdout is not None
    began = time.monotonic()
    with tempfile.NamedTemporaryFile("r", errors="replace") as output:
        server.stdin.write(f"{name} {output.name}\n".encode())
        child = int(server.stdout.readline())
        try:
            has_ended = select.select([server.stdout], [], [], deadline)[0]
        finally:
            # Also the processes that the test has left.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)
        code, said = int(server.stdout.readline()), output.read()
    word = result(said, code) if has_ended else "hung"
    return Verdict(name, word, time.monotonic() - began, said if word == "failed" else "")


def result(said: str, code: int) -> str:
    last = [line for line in said.splitlines() if re.match(r"(OK|FAILED|NO TESTS)", line)]
    if not last or not last[-1].startswith("OK"):
        return "skipped" if "NO TESTS RAN (skipped=" in said else "failed"
    if code:
        return "failed"
    return "skipped" if "skipped" in last[-1] else "passed"


def module_path() -> str:
    """The module path for the tests' interpreters: this directory, and the modules that their own ``test`` package lacks."""
    if importlib.util.find_spec("test.test_concurrent_futures") is not None:
        return str(HERE)
    version, root = f"3.{sys.version_info.minor}", HERE.resolve().parents[2]
    directory = root / "target" / f"cpython-{version}"
    if not (customization := directory / "sitecustomize.py").exists():
        suite = "bookworm" if version == "3.11" else "sid"
        subprocess.run(
            [root / "scripts/unpack.sh", directory, suite, f"libpython{version}-testsuite"], check=True
        )
        tests = directory / f"unpacked/usr/lib/python{version}/test"
        customization.write_text(f"import test\n\ntest.__path__.append({str(tests)!r})\n")
    return os.pathsep.join([str(directory), str(HERE)])


if __name__ == "__main__":
    sys.exit(main())
