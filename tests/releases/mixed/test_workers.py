"""`coterie workers` shows the workers of a release.

`make test-mixed` runs it. `COTERIE_PYTHON_BEFORE` names a Python with the release.
"""

import contextlib
import json
import os
import subprocess
import sys

import pytest

import coterie
from support.tasks.workers import Shop
from support.waiting import TIMEOUT, eventually


@pytest.fixture
def shop(tmp_path):
    """Its member is held in the last format that gives jobs to the release."""
    options = {"listen": "127.0.0.1:0", "data_dir": tmp_path / "data", "format_version": 11}
    with coterie.Member("a", **options) as member, contextlib.ExitStack() as stack:
        yield Shop(member, tmp_path, stack)


def test_a_worker_of_the_release_is_listed_with_its_job(shop, monkeypatch):
    def read_queue():
        command = [sys.executable, "-m", "coterie", "workers", "shop", "--json", "--url", shop.member.url]
        return json.loads(subprocess.check_output(command, cwd=shop.directory))

    shop.write('wait = tasks.task(lambda: note("waits") or wait_for("go"), name="wait")')
    release = os.environ["COTERIE_PYTHON_BEFORE"]
    job = shop.enqueue("wait")
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", "")
        shop.launch(release, "-m", "coterie", "worker", "shop", "--concurrency=1")
        eventually(shop.read)
        assert shop.launch(release, "-c", "import shop; shop.wait.enqueue()").wait(TIMEOUT) == 0
    queue = read_queue()
    assert [worker["jobs"] for worker in queue["workers"]] == [[{"id": job.id, "task": "wait", "try": 1}]]
    assert queue["oldest_due_seconds"] != 0

    (shop.directory / "go").touch()
    eventually(lambda: not shop.tasks.queue.qsize())
    assert read_queue()["oldest_due_seconds"] == 0
    assert shop.member.kv.count("coterie/queue/shop/ticket/") == 0
