"""What the pool does in its own way on Windows. Other systems run the tests that hold there too."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import sysconfig
import threading
import time
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from coterie import ConfigError, Executor, Pool
from coterie._base.inspection.origins import is_user_code
from coterie._base.system import datagrams, libraries, workers
from support.programs import output_of, read_program, run_python
from support.systems import IS_WINDOWS
from support.waiting import TIMEOUT, eventually, is_running, wait_for_file

windows_only = pytest.mark.skipif(not IS_WINDOWS, reason="other systems have their own tests of this")

SCRIPT = read_program(__file__, "cancel_task_with_subprocess.py")


@windows_only
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_context_that_forks_is_refused(method: str) -> None:
    with pytest.raises(ConfigError, match=r"not available on Windows.*spawn"):
        Pool(1, context=SimpleNamespace(get_start_method=lambda: method))  # type: ignore[arg-type]


@windows_only
@pytest.mark.parametrize(
    ("code", "status"),
    [
        (None, None),
        (3, 3),
        (-15, -15),
        (0xC000_0005, -signal.SIGSEGV),
        (0xC000_013A, -signal.SIGINT),
        (0xC000_0135, 0x4000_0135),
    ],
)
def test_an_exit_code_becomes_a_status_of_32_bits(code: int | None, status: int | None) -> None:
    assert workers.exit_status(code) == status


def test_messages_keep_their_bounds_and_their_order_until_the_end() -> None:
    ours, theirs = datagrams.pair()
    try:
        theirs.settimeout(TIMEOUT)
        with pytest.raises(BlockingIOError):
            ours.recv(datagrams.SIZE_MAX)
        ours.send(b"admitted")
        assert datagrams.peek(theirs) == datagrams.peek(theirs) == b"admitted"
        assert theirs.recv(datagrams.SIZE_MAX) == b"admitted"
        # The largest message may leave no room for another one.
        theirs.send(bytes(datagrams.SIZE_MAX))
        assert ours.recv(datagrams.SIZE_MAX) == bytes(datagrams.SIZE_MAX)
        messages = [b"first", b"second", b"third"]
        for message in messages:
            theirs.send(message)
        datagrams.mark_end(theirs)
        assert [ours.recv(datagrams.SIZE_MAX) for _ in range(4)] == [*messages, b""]
    finally:
        ours.close()
        theirs.close()


def test_numpys_openblas_is_found() -> None:
    numpy = pytest.importorskip("numpy")
    if "openblas" not in numpy.show_config("dicts")["Build Dependencies"]["blas"]["name"]:
        pytest.skip("this NumPy has another BLAS")
    assert any("openblas" in path and Path(path).exists() for path in libraries.numeric())


def test_ctrl_c_ends_the_wait_for_a_future() -> None:
    may_end = threading.Event()
    with Executor(1, backend="thread") as executor:
        future = executor.submit(may_end.wait, TIMEOUT)
        # Where signals can fail to wake the thread that waits, the test sends one that never does.
        may_miss = IS_WINDOWS or sysconfig.get_config_var("Py_GIL_DISABLED")
        send = signal.raise_signal if may_miss else lambda number: signal.pthread_kill(main, number)
        main = threading.get_ident()
        timer = threading.Timer(0.05, send, [signal.SIGINT])
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - the signal may come before the wait
            timer.start()
            future.result()
        assert not future.done()
        may_end.set()
        timer.join()


def sleep_and_note_the_interrupt(directory: Path) -> None:
    try:
        (directory / "busy").touch()
        time.sleep(600)
    except KeyboardInterrupt:
        (directory / "interrupted").touch()
        raise


@windows_only
def test_the_pool_interrupts_a_sleeping_task_and_keeps_its_worker(tmp_path: Path) -> None:
    with Pool(1) as pool:
        worker = pool.apply(os.getpid)
        result = pool.apply_async(sleep_and_note_the_interrupt, (tmp_path,))
        wait_for_file(tmp_path / "busy")
        assert pool._runtime.calls.interrupt(result._index) == 1
        wait_for_file(tmp_path / "interrupted")
        assert pool.apply(os.getpid) == worker


@windows_only
@pytest.mark.slow
@pytest.mark.parametrize("victim", ["worker", "parent"])
def test_a_worker_and_its_programs_end_together(victim: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    ids = tmp_path / "ids"
    with subprocess.Popen([sys.executable, script, ids], stdin=subprocess.PIPE) as parent:
        try:
            wait_for_file(ids)
            family = [int(word) for word in ids.read_text().split()]
            assert all(map(is_running, family))
            if victim == "parent":
                parent.kill()
            else:
                parent.stdin.write(b"\n")
                parent.stdin.flush()
            eventually(lambda: not any(map(is_running, family)))
            assert victim == "parent" or parent.poll() is None
        finally:
            parent.kill()


@windows_only
@pytest.mark.slow
def test_a_script_without_a_guard_fails_even_if_its_workers_never_read_their_arguments(
    tmp_path: Path,
) -> None:
    script = tmp_path / "script.py"
    script.write_text(
        "import coterie\nwith coterie.Pool(1, len, [bytes(1 << 20)]) as pool:\n    pool.apply(int)\n"
    )
    done = run_python(script)
    assert done.returncode == 1
    assert done.stderr.count("started workers again") == 1
    assert "before it could work" in done.stderr


@pytest.mark.slow
def test_the_workers_of_joblib_do_not_run_the_script(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("""
import os, joblib, coterie.joblib
def threads(): return os.environ["OMP_NUM_THREADS"]
coterie.joblib.register()
with joblib.parallel_config("coterie", inner_max_num_threads=3):
    print(joblib.Parallel(2)([joblib.delayed(threads)()]))
""")
    assert output_of(script) == "['3']\n"


@windows_only
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_last_of_more_than_64_workers_is_replaced() -> None:
    with Pool(66) as pool:
        last = pool._pool[-1]
        last.kill()
        eventually(lambda: pool._pool[-1] is not last)
        assert pool.map(abs, range(-200, 0)) == list(range(200, 0, -1))


def test_a_notebook_tells_its_own_modules_from_libraries() -> None:
    assert is_user_code(wait_for_file)
    assert not any(map(is_user_code, [os, subprocess.Popen, pytest, pytest.fixture, Pool]))


@pytest.mark.parametrize(
    ("file", "is_of_program"),
    [
        (f"_ctypes{EXTENSION_SUFFIXES[-1]}", False),
        (f"fast{EXTENSION_SUFFIXES[-1]}", True),
        ("queue.py", True),
    ],
)
def test_the_standard_extension_modules_are_a_library_in_any_directory(tmp_path, file, is_of_program):
    module = ModuleType(file.partition(".")[0])
    module.__file__ = str(tmp_path / "DLLs" / file)
    assert is_user_code(module) is is_of_program


NOTEBOOK = """
import io, sys
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config
shell = InteractiveShell.instance(config=Config(HistoryManager={"enabled": False}))
sys.stdout = shown = io.StringIO()  # as in a kernel, this is no file
for cell in sys.argv[1:]:
    shell.run_cell(cell).raise_error()
sys.__stdout__.write(shown.getvalue())
"""


@pytest.mark.slow
def test_spawned_workers_see_a_notebooks_edits_and_print_into_it() -> None:
    cells = [
        "import coterie, multiprocessing; pool = coterie.Pool(1, context=multiprocessing.get_context('spawn'))",
        "first = pool._pool[0].pid; rate = 2\nclass Box:\n  def __init__(self, x): self.x = x",
        "def scale(x): print('scaling'); return Box(x * rate)\nbox = pool.apply(scale, (1,))\nprint(type(box) is Box, box.x)",
        "import json; print(pool.map(lambda x: json.dumps(x * rate), [2]))",
        "rate = 3\nprint(pool.apply(scale, (1,)).x, pool._pool[0].pid != first); pool.terminate()",
    ]
    assert output_of("-c", NOTEBOOK, *cells).splitlines() == [
        "scaling",
        "True 2",
        "['4']",
        "scaling",
        "3 True",
    ]


@pytest.mark.slow
def test_spawned_workers_get_a_modules_settings_and_keep_what_they_have_loaded(tmp_path: Path) -> None:
    module = "RATE = 1\nDATA = None\ndef load():\n global DATA; DATA = 'loaded'\ndef get(): return RATE, DATA"
    (tmp_path / "model.py").write_text(module)
    cells = [
        "import coterie, model, multiprocessing; multiprocessing.set_start_method('spawn'); model.RATE = 2",
        "pool = coterie.Pool(1, settings=['model.RATE'])",
        "with pool: pool.apply(model.load); print(*pool.apply(model.get))",
    ]
    assert output_of("-c", NOTEBOOK, *cells, cwd=tmp_path) == "2 loaded\n"
