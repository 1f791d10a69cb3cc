"""Jobs of a release and of this build run on the workers of both, side by side.

`make test-mixed` runs it. `COTERIE_PYTHON_BEFORE` names a Python with the release.
"""

import contextlib
import os
import subprocess
import sys

import pytest

import coterie
from coterie.tasks import Tasks
from support.waiting import TIMEOUT, eventually

SHOP = """
import os, sys, time
from coterie.tasks import Tasks

tasks = Tasks("shop")

@tasks.task
def identify(number):
    # Each job waits until workers of both versions have one, so that neither gets all.
    open("is-old" if os.environ.get("IS_OLD") else "is-new", "w").close()
    while not (os.path.exists("is-old") and os.path.exists("is-new")):
        time.sleep(0.01)
    return number, bool(os.environ.get("IS_OLD"))

@tasks.task(every=10**9)
def tick():
    with open("ticks", "a") as file:
        file.write("x")
"""


@pytest.mark.parametrize("options", [[], ["--processes=1"]])
def test_workers_of_both_versions_share_the_jobs_and_the_schedule(tmp_path, monkeypatch, options):
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.chdir(tmp_path)
    release = os.environ["COTERIE_PYTHON_BEFORE"]
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir="data") as member,
        contextlib.ExitStack() as stack,
    ):
        monkeypatch.setenv("COTERIE_URL", member.url)
        old = os.environ | {"IS_OLD": "yes", "PYTHONPATH": ""}
        program = "import shop; print(*(shop.identify.enqueue(number).id for number in range(20)))"
        ids = subprocess.check_output([release, "-c", program], env=old, text=True).split()
        ids += subprocess.check_output([sys.executable, "-c", program], text=True).split()
        for python, environment, more in ((release, old, []), (sys.executable, None, options)):
            command = [python, "-m", "coterie", "worker", "shop", "--concurrency=2", *more]
            stack.callback(stack.enter_context(subprocess.Popen(command, env=environment)).terminate)
        tasks = Tasks("shop", member)
        numbers, versions = zip(*(tasks.job(id).result(timeout=TIMEOUT) for id in ids), strict=True)
        eventually(lambda: not tasks.queue.qsize())
    assert (numbers, set(versions)) == (tuple(range(20)) * 2, {False, True})
    assert (tmp_path / "ticks").read_text() == "x"


LIMITED = """
from coterie.tasks import Tasks

tasks = Tasks("shop")
call = tasks.task(abs, rate=1, per=3600)
other = tasks.task(repr)
"""


@pytest.mark.parametrize("format_version", [10, 11])
def test_an_old_worker_leaves_lines_alone_and_its_parked_jobs_run_here(tmp_path, monkeypatch, format_version):
    (tmp_path / "shop.py").write_text(LIMITED)
    monkeypatch.chdir(tmp_path)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir="data", format_version=format_version) as member:
        monkeypatch.setenv("COTERIE_URL", member.url)
        tasks = Tasks("shop", member)
        limited = tasks.task(abs).enqueue_many([(-1,), (-2,), (-3,)])
        in_line = tasks.task(repr).options(line="ann").enqueue_many([(1,), (2,)])
        burst = "-m", "coterie", "worker", "shop", "--burst", "--concurrency=2"
        subprocess.run([os.environ["COTERIE_PYTHON_BEFORE"], "-E", *burst], check=True)
        assert [job.status() for job in limited + in_line] == ["done", *["waiting"] * 4]
        assert member.kv.count("coterie/queue/shop/parked/") == 2
        subprocess.run([sys.executable, *burst], check=True)
        assert [job.status() for job in limited + in_line] == ["done", "waiting", "waiting", "done", "done"]
        (tmp_path / "shop.py").write_text(LIMITED.replace("rate=1,", "rate=100,"))
        subprocess.run([sys.executable, *burst], check=True)
        assert [job.result(timeout=0) for job in limited] == [1, 2, 3]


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
    release = os.environ["COTERIE_PYTHON_BEFORE"]

    def in_release(*words):
        environment = os.environ | {"PYTHONPATH": ""}
        return subprocess.check_output([release, *words], env=environment, text=True).strip()

    with coterie.Member("a", listen="127.0.0.1:0", data_dir="data") as member:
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
