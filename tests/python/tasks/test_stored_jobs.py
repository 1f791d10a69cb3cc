"""The jobs that release 0.11.0 has left, in whatever state, are all there and come to their proper ends.

`scripts/record_jobs.py` has stored each scene in a queue of its own, and is never run again to make a test pass. In the
queue `NAME N` of an interrupted scene, a process was killed right after its write number N.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import json
import re
import shutil
import subprocess
import sys
import tarfile
from datetime import datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import pytest

import coterie
from support.programs import output_of, read_program
from support.tasks.recorded import FIFTY_YEARS, define, describe, result_of
from support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[2]
#: The parts of a queue that only serve jobs which have not ended, or have failed.
TRANSIENT = ["live/item", "live+/item", "ticket", "failed", "trace", "needed", "outcome", "child", "note"]
FAMILY = ["children", "twin", "twin", "slow child"]
#: The release calls a job waiting until a worker ends it, although it is bound to fail or to be canceled.
UNFINISHED_CASCADES = {("waiting", "failed"), ("waiting", "canceled")}
#: The number of processes that run jobs. All tests share them, because each takes long to start.
PROCESSES = 3


class Recording:
    """A running member with the recorded queues. Each test changes only its own."""

    def __init__(self, client, processes, answers, runner):
        self.client = client
        self.processes = processes
        self.runner = runner
        self.queues = {name: Queue(self, name, answer) for name, answer in answers.items()}

    def interrupted(self, scene):
        """Return the queues of an interrupted scene, in the order of its writes."""
        queues = [queue for name, queue in self.queues.items() if re.fullmatch(rf"{scene} \d+", name)]
        assert len(queues) > 2
        return queues

    def run(self, *queues, runner=None):
        """End the pauses of some queues, and run their jobs. Only a drain also runs the delayed ones."""
        for queue in queues:
            queue.app.paused.resume()
        self.run_unpaused(*queues, runner=runner)

    def run_unpaused(self, *queues, runner=None):
        processes = [*itertools.islice(itertools.cycle(self.processes), len(queues))]
        for queue, process in zip(queues, processes, strict=True):
            print(runner or self.runner, queue.name, file=process.stdin, flush=True)
        assert [process.stdout.readline() for process in processes] == ["done\n"] * len(queues)

    def check_ended(self, *queues):
        """Check that no job is left or has run too often, and that the queues keep nothing once failures are discarded."""
        for queue in queues:
            counts = queue.tasks.queue.counts()
            assert (counts["waiting"], counts["running"]) == (0, 0), queue
            ids = [id for id, _, _ in queue.runs]
            ended = {id for id, job in queue.recorded.items() if job["status"] in ("done", "canceled")}
            assert len(ids) == len(set(ids)), queue
            assert not (ended - queue.half_ended) & set(ids), queue
            queue.tasks.queue.discard_failures()
        self.run(*queues, runner="drain")
        for queue in queues:
            assert [key for part in TRANSIENT for key in queue.keys(f"{part}/")] == []


class Queue:
    """The queue of a scene. `queue[label]` is one of its jobs."""

    def __init__(self, recording, name, answer):
        self.name = name
        self.kv = recording.client.kv
        self.app = define(name, recording.client)
        self.tasks = self.app.tasks
        self.ids = answer["ids"]
        eventually(lambda: not self.tasks.queue.counts()["running"], "a killed worker is not lost")
        #: What the release has told of each job, and what this build told before any job ran.
        self.recorded = answer["jobs"]
        self.opened = describe(self.tasks, [*self.ids.values()])
        #: The jobs that a killed worker had taken only to end them, or whose result it had already stored.
        self.half_ended = set(answer["half ended"])

    def __getitem__(self, label):
        return self.tasks.job(self.ids[label])

    def __repr__(self):
        return f"<the queue {self.name!r}>"

    def keys(self, part):
        return [entry.key for entry in self.kv.range(f"coterie/queue/{quote(self.name, safe='')}/{part}")]

    @property
    def runs(self):
        """The id, the task and the label of each try since the recording, in order."""
        entries = sorted(self.kv.range(f"runs/{self.name}/"), key=lambda entry: entry.create_revision)
        return [json.loads(entry.value) for entry in entries]

    @property
    def ran(self):
        """The labels of those tries, without the handlers."""
        return [label for _, task, label in self.runs if not is_handler(task)]

    @property
    def handled(self):
        """The sorted labels of the failed jobs whose handlers have run, in the recording or since."""
        jobs = self.tasks.jobs(status="done")
        return sorted(job.args[0].args[0] for job in jobs if is_handler(job.task))

    @property
    def ends(self):
        """For each label, the job's result, or else its status."""
        results = {label: result_of(self[label]) for label in self.ids}
        return {label: self[label].status() if it is None else it for label, it in results.items()}

    def count_jobs(self):
        return collections.Counter(job.task for job in self.tasks.jobs())


def is_handler(task):
    return "failure" in task


@contextlib.contextmanager
def running_process(cluster):
    program = read_program(__file__, "run_recorded_jobs.py")
    command = [sys.executable, "-c", program, cluster.url, cluster.secret.hex()]
    with subprocess.Popen(
        command, cwd=TESTS, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(
    scope="module",
    params=[pytest.param(("member", "worker"), marks=pytest.mark.ci), ("backup", "drain")],
    ids=" and ".join,
)
def recording(request, tmp_path_factory):
    source, runner = request.param
    root = tmp_path_factory.mktemp("jobs")
    with tarfile.open(TESTS / "data" / "release-0.11.0" / "jobs.tar.xz") as archive:
        # Python 3.11.0 to 3.11.3 have no filters.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(root)
    if source == "backup":
        options = ["--data-dir", root / source / "n0", "--name", "n0"]
        output_of("-m", "coterie", "restore", root / "jobs.backup", *options)
        shutil.copy(root / "member" / "secret", root / source)
    with (
        coterie.Cluster(1, root / source, timeout=TIMEOUT, segment_bytes=1 << 20) as cluster,
        cluster.connect(timeout=TIMEOUT) as client,
        contextlib.ExitStack() as stack,
    ):
        processes = [stack.enter_context(running_process(cluster)) for _ in range(PROCESSES)]
        yield Recording(client, processes, json.loads((root / "jobs.json").read_bytes()), runner)


def select(job, fields):
    return {
        it: datetime.fromisoformat(job[it]) if it.endswith("_at") and job[it] else job[it] for it in fields
    }


def approximate(job):
    """The release stores times as floats, which may be rounded to either microsecond."""
    tolerance = timedelta(microseconds=1)
    return {
        name: pytest.approx(it, abs=tolerance) if isinstance(it, datetime) else it for name, it in job.items()
    }


def test_each_job_is_described_as_the_release_has_described_it(recording):
    for queue in recording.queues.values():
        assert queue.opened.keys() == queue.recorded.keys(), queue
        for id, recorded in queue.recorded.items():
            # For a job that is half ended, the release counts a try too many, or has lost the record.
            fields = ["status", "result"] if id in queue.half_ended else recorded
            if (recorded["status"], queue.opened[id]["status"]) in UNFINISHED_CASCADES:
                fields = ["task", "args", "kwargs", "depends_on"]
            assert select(queue.opened[id], fields) == approximate(select(recorded, fields)), queue


# Jobs that wait


def test_waiting_jobs_run_in_order_unless_they_have_expired(recording):
    queue = recording.queues["waiting"]
    recording.run(queue)
    assert queue.ran == ["urgent", "first", "second", "typed", "expiring"]
    assert queue.ends == {
        **{label: label for label in ("first", "second", "urgent", "expiring")},
        "typed": ["typed", (1, b"\xff"), {7: {"a"}}],
        "expired": "canceled",
        "after expired": "canceled",
    }
    recording.check_ended(queue)


def test_delayed_jobs_wait_for_their_times_and_keep_their_tries(recording):
    queue = recording.queues["delayed"]
    recording.run(queue, runner="worker")
    assert queue.ran == ["due"]
    recording.run(queue, runner="drain")
    # A job that has postponed itself no longer expires, and enqueues its child anew.
    assert queue.ran == ["due", "delay", "between tries", "postponed", "child", "at"]
    assert queue.ends == {
        **{label: label for label in ("at", "delay", "due")},
        "between tries": ["between tries", 2],
        "postponed": "child",
    }
    recording.check_ended(queue)


def test_jobs_with_keys_absorb_their_duplicates(recording):
    queue = recording.queues["keys"]
    app = queue.app
    duplicates = {
        "unique": app.echo.options(key="waiting", unique_for=FIFTY_YEARS).enqueue("again"),
        "unique, done": app.echo.options(key="done", unique_for=FIFTY_YEARS).enqueue("again"),
        "unique, failed": app.broken.options(key="failed", unique_for=FIFTY_YEARS).enqueue("again"),
        "unique, returned": app.delegate.options(key="returned", unique_for=FIFTY_YEARS).enqueue("again", ""),
        "keyed": app.echo.options(key=2).enqueue("again"),
        "keyed in a line": app.echo.options(key=3).enqueue("again"),
    }
    assert {label: job.id for label, job in duplicates.items()} == {it: queue.ids[it] for it in duplicates}
    app.echo.options(key="over", unique_for=60).enqueue("new unique")
    app.echo.options(key=1).enqueue("new keyed")
    recording.run(queue)
    assert queue.ran == ["child", "unique", "keyed", "keyed in a line", "new unique", "new keyed"]
    assert queue.ends == {it: it for it in queue.ids} | {
        "unique, failed": "failed",
        "unique, returned": "child",
    }
    recording.check_ended(queue)
    # A discarded job absorbs no more duplicates.
    again = app.broken.options(key="failed", unique_for=60).enqueue("again")
    assert again.id != queue.ids["unique, failed"]


def test_a_line_waits_for_its_job_that_is_between_tries(recording):
    queue = recording.queues["lines"]
    recording.run(queue, runner="worker")
    assert queue.ran == ["bob 1", "bob 2"]
    recording.run(queue, runner="drain")
    assert queue.ran == ["bob 1", "bob 2", "ann 1", "ann 2", "ann 3"]
    assert queue.ends == {label: label for label in queue.ids} | {"ann 1": ["ann 1", 2]}
    recording.check_ended(queue)


def test_a_paused_job_waits_and_a_refused_job_shows_its_reason(recording):
    queue = recording.queues["held back"]
    assert "takes other arguments" in queue.tasks.counts()["changed"].refusal
    recording.run_unpaused(queue)
    assert queue.ends == {"paused": "waiting", "refused": ["refused", 2]}
    assert queue["refused"].info().tries == 1
    recording.run(queue)
    assert queue.ran == ["refused", "paused"]
    recording.check_ended(queue)


def test_the_jobs_of_djangos_transactions_run_unless_they_were_rolled_back(recording):
    queue = recording.queues["transactions"]
    # The key of a held job does not count yet.
    assert queue.app.echo.options(key="other key").enqueue("new").id != queue.ids["held"]
    recording.run(queue, runner="drain")
    assert queue.ends == {
        **{label: label for label in ("keyed", "committed", "held")},
        "absorbed": "keyed",
        "after absorbed": ["after absorbed", "keyed"],
        "rolled back": "canceled",
        "after held": ["after held", "held"],
    }
    assert sorted(queue.ran) == ["after absorbed", "after held", "committed", "held", "keyed", "new"]
    recording.check_ended(queue)


# Graphs


def test_dependents_get_the_outcomes_of_their_dependencies(recording):
    queue = recording.queues["dependents"]
    recording.run(queue)
    assert queue.ends == {
        "gate": "gate",
        "expired": "unknown",  # its result was kept only for its dependent
        "done": "done",
        "failed": "failed",
        "dropped": "done",
        "canceled": "canceled",
        "after expired": ["after expired", "expired", "gate"],
        "after done": ["after done", "done"],
        "after failed": "failed",
        "after dropped": "failed",
        "after canceled": "canceled",
        "in spite of done": ["in spite of done", "done", "gate"],
        "in spite of failed": ["in spite of failed", "no result", "gate"],
        "in spite of dropped": ["in spite of dropped", "no result", "gate"],
        "in spite of canceled": "canceled",
        "nested": ["nested", {"parts": [["after done", "done"], "gate"]}],
    }
    assert queue.handled == ["after dropped", "after failed"]
    assert re.search(rf"{queue.ids['failed']}.*Fail: broken", queue["after failed"].info().error)
    assert re.search(rf"{queue.ids['dropped']}.*cannot be stored", queue["after dropped"].info().error)
    recording.check_ended(queue)


def test_the_dependents_of_a_discarded_job_do_not_wait_for_it(recording):
    queue = recording.queues["discarded"]
    recording.run(queue)
    assert queue.ends == {
        "discarded": "unknown",
        "gate": "gate",
        "tolerant": ["tolerant", "no result", "gate"],
        "dependent": "failed",
    }
    recording.check_ended(queue)


def test_jobs_end_as_those_that_they_have_returned(recording):
    queue = recording.queues["returned"]
    assert queue["failed"].retry()
    recording.run(queue)
    assert queue.ends == {
        "checked": "child",
        "failed": "flaky child",
        "done": "done child",
        "loop": "end",
        "step": "end",
        "after step": ["after step", "end"],
    }
    assert sorted(queue.ran) == ["after step", "child", "end", "flaky child"]
    assert queue["checked"].info().progress == "checked delegates"
    assert queue.handled == ["failed"]
    recording.check_ended(queue)


def test_failed_jobs_stay_failed_until_they_are_retried(recording):
    queue = recording.queues["failures"]
    recording.run(queue)
    assert queue.runs == []
    failures = {failure.args[0]: failure for failure in queue.tasks.failures()}
    assert {label: it.tries for label, it in failures.items()} == {
        "plain": 1,
        "handled": 1,
        "dependent": 0,
        "indirect": 0,
    }
    assert "recorded.py" in failures["plain"].traceback
    assert queue["plain"].retry()
    assert queue["dependent"].retry()
    recording.run(queue)
    assert queue.ran == ["plain", "handled", "dependent", "indirect"]
    assert queue.ends["indirect"] == ["indirect", ["dependent", "handled"]]
    assert queue.handled == ["dependent", "handled"]
    recording.check_ended(queue)


@pytest.mark.parametrize("scene", ["parent between tries", "failed parent"])
def test_the_next_try_of_a_parent_finds_its_children(recording, scene):
    queue = recording.queues[scene]
    assert queue["parent"].retry() == (scene == "failed parent")
    recording.run(queue, runner="drain")
    assert queue.ends == {"parent": FAMILY}
    assert sorted(queue.ran) == ["children", "parent", "slow child"]
    recording.check_ended(queue)


# Jobs that were running


@pytest.mark.parametrize("scene", ["stopped", "stopping", "stopping for hours"])
def test_a_job_that_was_canceled_while_it_ran_does_not_run_again(recording, scene):
    queue = recording.queues[scene]
    recording.run(queue)
    others = [] if scene == "stopped" else ["next"]
    assert queue.ends == {"stopped": "canceled", "dependent": "canceled"} | {it: it for it in others}
    assert queue.ran == others
    assert queue["stopped"].info().progress == "stopped hangs"
    recording.check_ended(queue)


def test_the_jobs_of_a_killed_worker_run_again_if_they_have_tries_left(recording):
    queue = recording.queues["lost worker"]
    recording.run(queue)
    assert queue.ends == {
        "plain": ["plain", 2],
        "after plain": ["after plain", ["plain", 2]],
        "only try": "failed",
        "after only try": "failed",
        "ann 1": ["ann 1", 2],  # it has started, so it no longer expires
        "ann 2": "ann 2",
        "parent": FAMILY,
    }
    assert sorted(queue.ran) == sorted(["plain", "after plain", "ann 1", "ann 2", "parent", *FAMILY])
    assert queue.ran.index("ann 1") < queue.ran.index("ann 2")
    assert queue.handled == ["only try"]
    recording.check_ended(queue)


# Changes that were interrupted between two writes


def test_an_interrupted_cancellation_reaches_all_dependents(recording):
    queues = [*recording.interrupted("cancellation"), *recording.interrupted("canceled forwarder")]
    recording.run(*queues)
    for queue in queues:
        assert queue.ends == dict.fromkeys(queue.ids, "canceled"), queue
        # Nothing in the store says any more that the returned job was to be canceled too.
        assert queue.ran in ([], ["child"]), queue
        assert queue.handled == [], queue
    recording.check_ended(*queues)


def test_an_interrupted_failure_reaches_all_dependents_and_each_handler_runs_once(recording):
    queues = recording.interrupted("failure")
    recording.run(*queues)
    for queue in queues:
        failed = dict.fromkeys(["root", "middle", "leaf"], "failed")
        assert queue.ends == failed | {"tolerant": ["tolerant", "no result"]}, queue
        assert queue.handled == ["middle", "root"], queue
        assert set(queue.ran) <= ({"root", "tolerant"} if queue is queues[0] else {"tolerant"}), queue
    recording.check_ended(*queues)


def test_an_interrupted_job_fails_as_the_job_that_it_has_returned(recording):
    queues = recording.interrupted("failing forwarder")
    recording.run(*queues)
    for queue in queues:
        assert (queue.ends, queue.handled) == ({"root": "failed"}, ["root"]), queue
        assert queue.count_jobs()["broken"] == 1, queue
        has_returned = bool(queue.recorded[queue.ids["root"]]["depends_on"])
        assert queue.ran.count("root") == (not has_returned), queue
    recording.check_ended(*queues)


def test_the_interrupted_cancellation_of_an_expired_job_reaches_its_dependents(recording):
    queues = recording.interrupted("expiry")[1:]
    recording.run(*queues)
    for queue in queues:
        assert (queue.ends, queue.runs) == (dict.fromkeys(queue.ids, "canceled"), []), queue
    recording.check_ended(*queues)


def test_an_expired_job_does_not_run_after_a_killed_worker_had_taken_it_to_cancel_it(recording):
    queue = recording.queues["expiry 1"]
    recording.run(queue)
    assert (queue.ends, queue.runs) == (dict.fromkeys(queue.ids, "canceled"), [])
    recording.check_ended(queue)


def test_an_interrupted_retry_can_be_completed(recording):
    queues = [*recording.interrupted("retried root"), *recording.interrupted("retried leaf")]
    recording.run(*queues)
    for queue in queues:
        assert queue.ends["root"] == "root", queue
        queue["leaf"].retry()
    recording.run(*queues)
    for queue in queues:
        assert queue.ends["leaf"] == ["leaf", ["middle", "root"]], queue
        assert (queue.ran, queue.handled) == (["root", "middle", "leaf"], ["middle"]), queue
    recording.check_ended(*queues)


def test_an_interrupted_parent_has_each_child_once(recording):
    queues = recording.interrupted("children")
    recording.run(*queues)
    for queue in queues:
        assert queue.ends == {"parent": FAMILY}, queue
        assert queue.count_jobs() == {"parent": 1, "echo": 2, "paused": 1, "join": 1}, queue
        recorded = queue.recorded[queue.ids["parent"]]
        has_returned = recorded["status"] == "done" or bool(recorded["depends_on"])
        assert queue.ran.count("parent") == (not has_returned), queue
    recording.check_ended(*queues)


def test_an_interrupted_loop_goes_on_where_it_was(recording):
    queues = recording.interrupted("loop")
    recording.run(*queues)
    steps = [2, 1, 0, "end"]
    for queue in queues:
        assert queue.ends == {"loop": "end"}, queue
        assert queue.ran == steps[len(steps) - len(queue.ran) :], queue
        assert queue.count_jobs()["echo"] == 1, queue
    assert [len(queue.ran) for queue in queues] == [4] * 2 + [3] * 5 + [2] * 5 + [1] * 4 + [0] * 4
    recording.check_ended(*queues)


def test_a_result_that_was_being_stored_reaches_its_dependent(recording):
    large, dropped = recording.interrupted("large result"), recording.interrupted("dropped result")
    recording.run(*large, *dropped)
    for queue in large:
        assert queue.ends == {"root": "x" * 3000, "dependent": ["dependent", "x" * 3000, "gate"]}, queue
    for queue in dropped:
        assert queue.ends == {"root": "done", "dependent": "failed"}, queue
        assert "cannot be stored" in queue["dependent"].info().error, queue
    recording.check_ended(*large, *dropped)


def test_a_large_join_runs_only_if_it_was_added_and_leaves_nothing_behind(recording):
    queues = recording.interrupted("large join")
    recording.run(*queues)
    for queue in queues:
        assert queue.ends == {f"part {number}": number for number in range(128)}, queue
        joins = [id for id, job in queue.recorded.items() if job["task"] == "join"]
        assert queue.ran == [*range(2, 128), *["all"] * len(joins)], queue
        assert [queue.tasks.job(id).result(timeout=0) for id in joins] == [["all", *range(128)]] * len(joins)
        # The killed client's hold on the parts lasts an hour, which the recording has extended.
        for key in queue.keys("child/."):
            queue.kv.delete(key)
    assert "all" in queues[-1].ran
    recording.check_ended(*queues)
