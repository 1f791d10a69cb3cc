"""A notebook's cell can be run twice: it may register tasks and hooks again, and is warned of its own lock."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.kernels import Kernel
from support.programs import read_program
from support.waiting import TIMEOUT

pytestmark = pytest.mark.slow

TASK = """
@tasks.task({settings})
def scale({parameters}):
    return {result}
"""


@pytest.fixture(scope="module")
def running_kernel():
    kernel = Kernel()
    yield kernel
    kernel.close()


@pytest.fixture
def kernel(running_kernel):
    start = """
import coterie, threading
from coterie.tasks import Tasks
client = coterie.connect("memory:")
tasks = Tasks("book", client)
calls = []
"""
    assert running_kernel.run(start) == ""
    return running_kernel


def test_earlier_jobs_and_task_objects_use_the_new_definition(kernel) -> None:
    kernel.run(TASK.format(settings="", parameters="x", result="2 * x"))
    kernel.run("old = scale.options(key='k'); waiting = scale.enqueue(1)")
    assert kernel.run(TASK.format(settings="", parameters="x, by=3", result="by * x")) == ""
    kernel.run("later = old.enqueue(1, by=5); tasks.work(burst=True, concurrency=1)")
    assert kernel.run("waiting.result(0), later.result(0), old(1)") == "(3, 5, 3)"


def test_a_task_can_be_registered_as_itself(kernel) -> None:
    kernel.run("def double(x): return 2 * x")
    for _ in range(2):
        assert kernel.run("double = tasks.task(double); double(4)") == "8"


def test_a_periodic_task_gets_one_job_for_its_period(kernel) -> None:
    for version in (1, 2):
        kernel.run(TASK.format(settings="every=1e9", parameters="", result=f"calls.append({version})"))
    assert kernel.run("tasks.work(burst=True); calls") == "[2]"


def test_a_name_is_still_refused_twice_in_one_run_and_for_a_module(kernel, tmp_path: Path) -> None:
    assert kernel.run("tasks.task(abs); tasks.task(abs)") == "ConfigError"
    (tmp_path / "library.py").write_text("from __main__ import tasks\ntasks.task(round)")
    assert kernel.run(f"import sys; sys.path.append({str(tmp_path)!r}); import library") == ""
    assert kernel.run("tasks.task(round)") == "ConfigError"


@pytest.mark.parametrize("kind", ["around_job", "around_process"])
def test_hooks_are_replaced_in_their_order(kernel, kind: str) -> None:
    named = f"@tasks.{kind}\ndef first(): calls.append({{!r}})"
    unnamed = f"for n in (1, 2): tasks.{kind}(lambda n=n: calls.append(n))"
    other = f"tasks.{kind}(lambda: calls.append('other'));"
    for cell in (named.format("old"), unnamed, other, "\n" * 3 + named.format("new"), unnamed):
        kernel.run(cell)
    assert kernel.run("tasks.task(abs).enqueue(1); tasks.drain(); calls") == "['new', 1, 2, 'other']"


def test_a_cell_that_waits_for_the_lock_of_its_earlier_run_is_warned(kernel) -> None:
    cell = "client = coterie.connect('memory:book'); lock = client.lock('door'); lock.acquire()"
    assert kernel.run(cell) == "True"
    kernel.run("first = client")
    asked = kernel.begin(cell)
    while (message := kernel.client.get_iopub_msg(timeout=TIMEOUT))["msg_type"] != "stream":
        pass
    assert "RuntimeWarning: this call waits for the lock 'door'" in message["content"]["text"]
    kernel.manager.interrupt_kernel()
    assert [output["ename"] for output in kernel.end(asked)] == ["KeyboardInterrupt"]


MARIMO = read_program(__file__, "marimo_redefines_task.py")


@pytest.mark.requires(package="marimo")
def test_in_marimo_a_task_can_be_redefined(tmp_path: Path) -> None:
    (tmp_path / "book.py").write_text(MARIMO)
    command = [sys.executable, "-m", "marimo", "export", "html", "book.py", "-o", "book.html"]
    environment = dict(os.environ, MARIMO_SKIP_UPDATE_CHECK="1")
    subprocess.run(command, cwd=tmp_path, env=environment, timeout=TIMEOUT, check=True)
    assert (tmp_path / "result").read_text() == "2"
