"""Programs of a release enqueue jobs for the workers of this build, which take over from the release's workers.

`make test-mixed` runs it. `COTERIE_PYTHON_BEFORE` names a Python with the release.
"""

import os
import subprocess
import sys

import pytest

import coterie
from coterie.tasks import Tasks
from support.waiting import TIMEOUT, eventually

SHOP = """
from coterie.tasks import Tasks

tasks = Tasks("shop", tries=1)
add = tasks.task(lambda first, second: first + second, name="add")
divide = tasks.task(divmod)
add.on_failure(lambda failure: failure.id)
"""
GRAPH = """
from shop import add, divide

parts = add.enqueue_many((number, 1) for number in range(100))
first = add.options(line="ann").enqueue(parts[0], parts[99])
keyed = add.options(key=1).enqueue(1, 2)
assert add.options(key=1).enqueue(1, 2) == keyed
canceled = add.enqueue(1, 1)
after_canceled = add.enqueue(canceled, 1)
assert canceled.cancel()
print(*(job.id for job in (add.enqueue(first, keyed), add.enqueue(divide.enqueue(1, 0), 1), after_canceled)))
"""
READ = "import shop, sys; print(*(shop.tasks.job(id).status() for id in sys.argv[1:]))"
WORKER = "-m", "coterie", "worker", "shop", "--concurrency=1"


def in_release(*words):
    command = [os.environ["COTERIE_PYTHON_BEFORE"], "-E", *words]
    return subprocess.check_output(command, text=True, timeout=TIMEOUT).strip()


@pytest.mark.parametrize("format_version", [11, 12])
def test_the_release_enqueues_and_follows_jobs_that_run_here(tmp_path, monkeypatch, format_version):
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.chdir(tmp_path)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir="data", format_version=format_version) as member:
        monkeypatch.setenv("COTERIE_URL", member.url)
        ids = in_release("-c", GRAPH).split()
        subprocess.run([sys.executable, *WORKER, "--burst"], check=True)
        tasks = Tasks("shop", member)
        assert in_release("-c", READ, *ids) == "done failed canceled"
        assert tasks.job(ids[0]).result(timeout=0) == 104
        [handler] = tasks.jobs(task="add.on_failure")
        assert tasks.job(handler.id).result(timeout=0) == ids[1]


def test_a_worker_of_the_release_gets_no_jobs_and_says_why(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.chdir(tmp_path)
    log = tmp_path / "log"
    with coterie.Member("a", listen="127.0.0.1:0", data_dir="data") as member, log.open("w") as stream:
        monkeypatch.setenv("COTERIE_URL", member.url)
        job = Tasks("shop", member).task(divmod).enqueue(7, 2)
        with subprocess.Popen([os.environ["COTERIE_PYTHON_BEFORE"], "-E", *WORKER], stderr=stream) as worker:
            try:
                eventually(lambda: "gives no jobs to workers of 0.11.0" in log.read_text())
            finally:
                worker.kill()
        assert job.info()[1:6] == ("waiting", "divmod", [7, 2], {}, 0)


ECHO = """
from coterie.tasks import Tasks

tasks = Tasks("shop", tries=1)

@tasks.task
def pair(value):
    return repr(value), 1
"""


def test_values_keep_their_types_between_the_versions(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(ECHO)
    monkeypatch.chdir(tmp_path)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir="data", format_version=11) as member:
        monkeypatch.setenv("COTERIE_URL", member.url)
        tasks = Tasks("shop", member)
        pair = tasks.task(lambda value: (repr(value), 1), name="pair")
        expected = "{7: (30,)}", 1
        ours = pair.enqueue({7: (30,)})
        in_release("-m", "coterie", "worker", "shop", "--burst", "--concurrency=1")
        assert ours.result(timeout=0) == expected
        theirs = in_release("-c", "import shop; print(shop.pair.enqueue({7: (30,)}).id)")
        eventually(lambda: tasks.drain() or tasks.job(theirs).status() == "done")
        read = "import shop, sys; print(shop.tasks.job(sys.argv[1]).result())"
        assert in_release("-c", read, theirs) == str(expected)
