"""`coterie jobs` lists, retries and discards jobs."""

import json
import sys

import pytest

import coterie
from coterie.__main__ import main
from coterie.tasks import Tasks
from coterie.tasks._store import worker_client


@pytest.fixture
def tasks(tmp_path, monkeypatch):
    """The tasks of a module `bakery`. Two jobs of `bake` and one of `ship` have failed."""
    (tmp_path / "bakery.py").write_text("from coterie.tasks import Tasks\ntasks = Tasks('bakery')")
    monkeypatch.syspath_prepend(tmp_path)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data") as member:
        monkeypatch.setenv("COTERIE_URL", member.url)
        tasks = Tasks("bakery", member, tries=1)
        bake, ship = (tasks.task(lambda number: number / 0, name=name) for name in ("bake", "ship"))
        for number, task in enumerate((bake, ship, bake)):
            task.enqueue(number)
        tasks.drain()
        yield tasks
    worker_client.clear()


@pytest.fixture
def jobs(capsys):
    def run(*words, status=0):
        assert main(["jobs", "bakery", *words]) == status
        del sys.modules["bakery"]
        return "".join(capsys.readouterr())

    return run


def test_failed_jobs_are_listed_retried_and_discarded_by_task(tasks, jobs):
    assert [job["args"] for job in json.loads(jobs("--task", "bake", "--json"))] == [[0], [2]]
    assert jobs("--task", "bake", "--retry") == "retried 2 jobs\n"
    [failure] = tasks.failures()
    assert "the others are those of ship" in jobs("--task", "shp")
    assert "no failed job has the id" in jobs("--task", "bake", "--discard", failure.id, status=1)
    assert jobs("--discard", failure.id) == "discarded 1 job\n"
    assert tasks.queue.counts() == {"waiting": 2, "running": 0, "failed": 0}
    assert tasks.client.kv.count("coterie/queue/bakery/trace/") == 0


@pytest.mark.parametrize(("options", "output"), [([], ""), (["--json"], "[]\n")])
def test_an_empty_list_comes_with_the_number_of_waiting_jobs(tasks, jobs, capsys, options, output):
    assert "jobs wait" not in jobs(*options)
    assert "found no waiting job; 0 jobs wait\n" in jobs("--status", "waiting", *options)
    for failure in tasks.failures():
        tasks.job(failure.id).retry()
    assert main(["jobs", "bakery", *options]) == 0
    del sys.modules["bakery"]
    message = "coterie jobs: found no failed job; 3 jobs wait; --status waiting lists them\n"
    assert capsys.readouterr() == (output, message)


def test_waiting_and_running_jobs_are_listed_and_waiting_ones_discarded(tasks, jobs):
    sell = tasks.task(lambda **_: None, name="sell")
    running = sell.enqueue(cake="\x1b")
    later = sell.options(delay=600).enqueue()
    with tasks.queue.get(timeout=0):
        urgent = tasks.task(abs, priority=-1).enqueue(1)
        assert jobs("--status", "running") == f"{running.id} sell(cake='\\\\x1b') runs in try 1\n"
        first, second = jobs("--status", "waiting").splitlines()
        assert first == f"{urgent.id} abs(1) waits for try 1"
        assert second.startswith(f"{later.id} sell() waits for try 1, due 20")
        assert json.loads(jobs("--status", "waiting", "--task", "sell", "--discard", "--json")) == [later.id]
        assert [job.status() for job in (running, later, urgent)] == ["running", "canceled", "waiting"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--discard", "need ids or --task"),
        ("--status waiting --retry 1", "only failed jobs"),
        ("--status running --discard 1", "cannot be discarded"),
    ],
)
def test_an_action_that_would_surprise_is_refused(capsys, words, message):
    with pytest.raises(SystemExit):
        main(["jobs", "bakery", "--url", "memory:", *words.split()])
    assert message in capsys.readouterr().err
