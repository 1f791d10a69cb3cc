"""The pool in interactive use: at a prompt in a terminal and in a notebook's kernel, with Ctrl-C in both."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.kernels import Kernel
from support.programs import read_program
from support.waiting import TIMEOUT, eventually, is_running, state_of, wait_until_busy

BACKENDS = ["process", "thread"]


def nap_in(directory: Path) -> str:
    """A line that defines `nap`: a task that says that it has begun, and sleeps for longer than `TIMEOUT`."""
    mark = f"open({str(directory)!r} + '/busy-%d' % os.getpid(), 'w').close()"
    return f"import os, time; nap = lambda _: {mark} or time.sleep(120)"


def wait_until_blocked(pid: int, directory: Path, code: str) -> None:
    """Wait until the workers that `code` occupies run `nap`, and the process that waits for them sleeps."""
    wait_until_busy(directory, 2 if "range" in code else 1)
    # Other systems do not tell whether a process sleeps.
    eventually(lambda: sys.platform != "linux" or state_of(pid) == "S")


# At a prompt


@pytest.fixture
def prompt() -> Iterator[Any]:
    import pexpect  # noqa: PLC0415 - only here

    shell = pexpect.spawn(
        sys.executable,
        ["-q"],
        encoding="utf-8",
        timeout=TIMEOUT,
        env=dict(os.environ, TERM="dumb", PYTHON_BASIC_REPL="1"),
        dimensions=(24, 200),
    )
    shell.expect(">>> ")
    yield shell
    shell.close(force=True)


def tell(shell: Any, *lines: str) -> str:
    """Type lines at the prompt, and return what the interpreter prints."""
    for line in lines[:-1]:
        shell.sendline(line)
        shell.expect(r"\.\.\. ")
    shell.sendline(lines[-1])
    shell.expect(">>> ")
    said: str = shell.before
    return said.split("\n", 1)[1].replace("\r\n", "\n")


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.unix("tools")
def test_definitions_at_a_prompt_reach_older_workers(backend: str, prompt: Any) -> None:
    tell(prompt, "import coterie, time")
    tell(prompt, f"pool = coterie.Pool(2, backend={backend!r})")
    assert tell(prompt, "pool.map(lambda x: x * x, range(5))") == "[0, 1, 4, 9, 16]\n"
    tell(prompt, "class Thing:", "    def __init__(self, x): self.x = x", "")
    tell(prompt, "def make(x):", "    return Thing(x + offset)", "")
    tell(prompt, "offset = 10")
    assert tell(prompt, "[thing.x for thing in pool.map(make, [1, 2])]") == "[11, 12]\n"
    assert tell(prompt, "isinstance(pool.apply(make, (1,)), Thing)") == "True\n"
    tell(prompt, "offset = 20")
    assert tell(prompt, "next(pool.imap(make, [1])).x") == "21\n", "as it is now"
    assert tell(prompt, "pool.apply(print, ('from a worker',))") == "from a worker\n"
    assert "ZeroDivisionError" in tell(prompt, "pool.map(lambda x: 1 // x, [0])")


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "pool.map(nap, range(4))",
        "pool.apply(nap, (0,))",
        "for result in pool.imap(nap, range(4)): pass",
        "next(pool.imap_unordered(lambda x: nap(x), range(4)))",
        "with coterie.Executor(2) as executor: executor.submit(nap, 0).result()",
    ],
)
@pytest.mark.unix("tools")
def test_ctrl_c_at_a_prompt_ends_only_the_current_call(line: str, prompt: Any, tmp_path: Path) -> None:
    tell(prompt, "import coterie")
    tell(prompt, nap_in(tmp_path))
    tell(prompt, "pool = coterie.Pool(2)")
    assert tell(prompt, "pool.map(abs, [-1])") == "[1]\n"
    # An empty line ends a compound statement.
    prompt.sendline(line)
    if not line.startswith("pool") and not line.startswith("next"):
        prompt.expect(r"\.\.\. ")
        prompt.sendline("")
    wait_until_blocked(prompt.pid, tmp_path, line)
    prompt.sendintr()  # the terminal sends SIGINT to all processes in the foreground
    prompt.expect(">>> ")
    said = prompt.before
    assert said.count("Traceback") == 1
    assert "KeyboardInterrupt" in said
    assert tell(prompt, "pool.map(lambda x: x + 1, [1, 2])") == "[2, 3]\n", "nobody is busy with it any more"
    prompt.sendline("exit()")
    prompt.expect_exact("exit()")
    prompt.wait()
    # Recent Pythons end by SIGINT if any line was interrupted, also without a pool.
    assert prompt.exitstatus == 0 or prompt.signalstatus == signal.SIGINT


# Programs

PROGRAM = read_program(__file__, "busy_executor.py")


@pytest.mark.slow
@pytest.mark.parametrize(
    "last",
    [
        "[executor.submit(nap, 0) for _ in range(10)][0].result()",
        "list(executor.map(nap, range(10)))",
        "executor.submit(stubborn, 0).result()",
        "with executor: executor.submit(nap, 0).result()",
    ],
    ids=["submit", "map", "stubborn", "with"],
)
@pytest.mark.unix("signals")
def test_ctrl_c_ends_a_program_whose_executor_is_busy(last: str, tmp_path: Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(f"{PROGRAM}    {last}\n")
    program = subprocess.Popen(
        [sys.executable, script],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    assert program.stdout is not None
    workers = program.stdout.readline().split()
    wait_until_blocked(program.pid, tmp_path, last)
    os.killpg(program.pid, signal.SIGINT)
    _, said = program.communicate(timeout=TIMEOUT)
    assert said.count("Traceback") == 1
    assert said.endswith("KeyboardInterrupt\n")
    assert not any(is_running(int(worker)) for worker in workers)


# In a notebook


@pytest.fixture(scope="module")
def kernel() -> Iterator[Kernel]:
    kernel = Kernel()
    kernel.run("import asyncio, coterie, os, time\nfrom coterie import aio")
    # With ipywidgets, tqdm would draw a widget instead of text.
    kernel.run("import sys; sys.modules['ipywidgets'] = None")
    yield kernel
    kernel.close()


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_in_a_notebook_cells_are_known_to_workers(backend: str, kernel: Kernel) -> None:
    kernel.run(f"pool = coterie.Pool(2, backend={backend!r})")
    assert kernel.run("pool.map(lambda x: x * x, range(5))") == "[0, 1, 4, 9, 16]"
    kernel.run(
        "class Thing:\n    def __init__(self, x): self.x = x\ndef make(x):\n    return Thing(x + offset)"
    )
    kernel.run("offset = 10")
    assert kernel.run("[thing.x for thing in pool.imap(make, [1, 2])]") == "[11, 12]"
    assert kernel.run("isinstance(pool.apply(make, (1,)), Thing)") == "True"
    kernel.run(
        "import functools\n@functools.lru_cache\ndef total(x): return x if x < 2 else total(x - 1) + x"
    )
    assert kernel.run("pool.map(total, [3, 4])") == "[6, 10]"
    kernel.run("import collections; Pair = collections.namedtuple('Pair', 'a b')")
    assert kernel.run("pool.map(lambda x: Pair(x, 1), [1])") == "[Pair(a=1, b=1)]"
    assert kernel.run("pool.map(lambda x: 1 // x, [0])") == "ZeroDivisionError"
    assert "<table>" in kernel.end(kernel.begin("pool.stats()"))[0]["data"]["text/html"]
    # After `join`, all output of the workers has arrived.
    cell = "pool.apply(print, ('from a worker',)); pool.close(); pool.join()"
    if backend == "thread" and getattr(sys.flags, "thread_inherit_context", False):
        # In a free-threaded build, the output of any thread goes to the cell that has started it.
        cell = f"pool.close(); pool = coterie.Pool(2, backend='thread'); {cell}"
    assert kernel.run(cell) == "from a worker\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        "pool.map(print, range(60))",
        "list(pool.imap(print, range(60)))",
        "[pool.submit(print, x) for x in range(60)][-1].result(); pool.map(abs, [1])",
    ],
)
def test_in_a_notebook_text_arrives_before_the_results(call: str, kernel: Kernel) -> None:
    kernel.run("pool = coterie.Pool(2)")
    for _ in range(5):
        assert sorted(map(int, kernel.run(f"_ = ({call.replace(';', ',')})").split())) == list(range(60))


@pytest.mark.slow
def test_in_a_notebook_an_executor_and_coroutines_work(kernel: Kernel) -> None:
    assert (
        kernel.run("with coterie.Executor(2) as executor:\n    print(executor.submit(lambda: 7).result())")
        == "7\n"
    )
    cell = "async with aio.Pool(2) as pool:\n    print(await pool.map(lambda x: x + 1, [1, 2]))"
    assert kernel.run(cell) == "[2, 3]\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "cell",
    [
        "pool.map(lambda x: nap(x), range(8))",
        "for result in pool.imap(nap, range(8)):\n    print(result)",
        "executor = coterie.Executor(2)\nwith executor:\n    executor.submit(nap, 0).result()",
    ],
    ids=["map", "imap", "executor"],
)
def test_in_a_notebook_the_kernel_is_interrupted_and_its_pool_works_on(
    cell: str, kernel: Kernel, tmp_path: Path
) -> None:
    kernel.run(nap_in(tmp_path))
    pid = int(kernel.run("os.getpid()"))
    kernel.run("pool = coterie.Pool(2); pool.map(abs, [1])")
    asked = kernel.begin(cell)
    wait_until_blocked(pid, tmp_path, cell)
    kernel.manager.interrupt_kernel()
    shown = kernel.end(asked)
    assert [content.get("ename") for content in shown] == ["KeyboardInterrupt"]
    assert kernel.run("pool.map(lambda x: x * x, range(4))") == "[0, 1, 4, 9]"
    kernel.run("pool.terminate(); pool.join()")


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_in_a_notebook_tasks_use_locks_and_values_that_were_there_before_the_pool(kernel: Kernel) -> None:
    kernel.run(
        "import multiprocessing, threading\n"
        "lock, thread_lock, total = multiprocessing.Lock(), threading.Lock(), multiprocessing.Value('i', 0)\n"
        "def begin(*shared):\n    global lock, total\n    lock, total = shared"
    )
    cell = """
def work(x):
    with lock, thread_lock:
        total.value += x
    return x
with coterie.Pool(2, {initializer}) as pool:
    print(pool.map(work, range(3)), total.value)
"""
    assert kernel.run(cell.format(initializer="")) == "[0, 1, 2] 3\n"
    assert kernel.run(cell.format(initializer="begin, (lock, total)")) == "[0, 1, 2] 6\n"


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_in_a_notebook_progress_is_drawn(backend: str, kernel: Kernel) -> None:
    code = f"with coterie.Pool(2, backend={backend!r}, progress=True, name='cells') as pool:\n"
    shown = kernel.run(code + "    print(sum(pool.map(lambda x: x, range(300))))")
    assert "44850" in shown
    assert "cells: 100%" in shown
    assert "300/300" in shown


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_in_a_notebook_workers_use_by_name_what_they_inherited(kernel: Kernel) -> None:
    kernel.run("""
import dataclasses, pickle, threading, types
@dataclasses.dataclass(slots=True)
class Run:
    score: int
saved, client, loads = pickle.dumps(Run(1)), types.SimpleNamespace(lock=threading.Lock()), 0
def work(_):
    global loads
    loads += 1
    return pickle.loads(saved) == Run(1), client.lock.locked(), loads
""")
    cell = "with coterie.Pool(1) as pool:\n    print([pool.apply(work, (0,)) for _ in 'ab'])"
    assert kernel.run(cell) == "[(True, False, 1), (True, False, 2)]\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "call"),
    [
        ("coterie.Pool(1, **options)", "pool.apply(look)"),
        ("coterie.Executor(1, **options)", "pool.submit(look).result()"),
        ("aio.Pool(1, **options)", "(await pool.apply(look))"),
    ],
)
@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.unix("fork")
def test_in_a_notebook_the_next_cell_gets_fresh_workers(
    pool: str, call: str, keeps: bool, kernel: Kernel, tmp_path: Path
) -> None:
    kernel.run(f"""
import string
string.rate, starts = 1, {str(tmp_path / "starts")!r}
def begin(): print("begun", file=open(starts, "a"), flush=True)
def look(): return string.rate, os.getpid()
options = dict(initializer=begin, keep_workers={keeps})
pool = {pool}
first = {call}
""")
    shown = kernel.run(f"string.rate = 2\nsecond = {call}\nprint(second[0], second == {call})")
    assert shown == f"{1 if keeps else 2} True\n"
    assert (tmp_path / "starts").read_text() == "begun\n" * (1 if keeps else 2)
    if not keeps:
        old = int(kernel.run("first[1]"))
        eventually(lambda: not is_running(old))


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_in_a_notebook_running_calls_keep_their_workers_and_the_pool_its_size(kernel: Kernel) -> None:
    kernel.run(read_program(__file__, "cell_with_running_call.py"))
    assert kernel.run("version = 2\nmax(pool.map(work, [False] * 30))") == "(2, 2)"
    assert (
        kernel.run("pool.apply(bytes, (text,)), pool.apply(lambda: bytes(text))") == "(b'shared', b'shared')"
    )
    assert kernel.run("go.set(); pool.close(); pool.join(); old.ready(), old.get()[0]") == "(True, 1)"


@pytest.mark.slow
def test_in_a_notebook_terminate_ends_the_workers_of_earlier_cells(kernel: Kernel) -> None:
    pid = kernel.run("pool = coterie.Pool(1); pool.apply_async(time.sleep, (600,)); pool._pool[0].pid")
    kernel.run("pool.apply_async(abs, (1,)); pool.terminate()")
    assert not is_running(int(pid))


@pytest.mark.slow
def test_in_a_notebook_log_records_appear_once_in_the_cell_that_runs(kernel: Kernel) -> None:
    kernel.run("import logging; log = logging.getLogger('shop'); log.addHandler(logging.StreamHandler())")
    kernel.run("pool = coterie.Pool(1, keep_workers=True)")
    assert kernel.run("pool.apply(log.warning, ('sold out',))") == "sold out\n"


MARIMO = read_program(__file__, "marimo_changes_environment.py")


@pytest.mark.slow
@pytest.mark.requires(package="marimo")
def test_in_marimo_the_next_cell_gets_fresh_workers(tmp_path: Path) -> None:
    (tmp_path / "book.py").write_text(MARIMO)
    # `export` runs the cells in a kernel process.
    command = [sys.executable, "-m", "marimo", "export", "html", "book.py", "-o", "book.html"]
    environment = dict(os.environ, MARIMO_SKIP_UPDATE_CHECK="1")
    subprocess.run(command, cwd=tmp_path, env=environment, timeout=TIMEOUT, check=True)
    assert (tmp_path / "result").read_text() == "[None, '2']"


@pytest.mark.slow
def test_a_kernel_that_is_killed_leaves_no_workers() -> None:
    kernel = Kernel()
    try:
        pids = kernel.run(
            "import coterie\npool = coterie.Pool(2)\nprint(*[worker.pid for worker in pool._pool])"
        )
        assert all(is_running(int(pid)) for pid in pids.split())
    finally:
        kernel.close()
    eventually(lambda: not any(is_running(int(pid)) for pid in pids.split()))
