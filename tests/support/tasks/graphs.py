"""Random graphs of jobs, and how each job must end."""

import random
import time

from coterie.exceptions import TaskError
from coterie.tasks import Fail, Job
from support.cluster.queue_keys import queue_key

#: The parts of a queue that hold nothing once all jobs have ended and no failure is left.
TRANSIENT = "live/item", "live+/item", "ticket", "needed", "outcome", "child", "note", "trace"


def key_of(tasks, path):
    """Return a key of the queue of some tasks, or a prefix."""
    return queue_key(tasks._store.name, path)


def keys_left(tasks):
    """Return the keys that should be gone, after a drain has deleted the garbage."""
    tasks.drain()
    return [entry.key for part in TRANSIENT for entry in tasks.client.kv.range(key_of(tasks, f"{part}/"))]


class Graphs:
    """A job adds up its arguments, and then does what its `kind` says."""

    KINDS = "add", "add", "add", "return", "fan out", "fail", "fail once", "overrun"

    def __init__(self, tasks):
        self.tasks = tasks
        #: The ids of the failures that the handler has got, and the numbers of the jobs that no longer fail.
        self.handled = []
        self.repaired = set()
        self.step = tasks.task(self._step, name="step", time_limit=60)
        self.step.on_failure(lambda failure: self.handled.append(failure.id))

    def _step(self, number, kind, parts):
        total = number + sum(-1 if isinstance(part, TaskError) else part for part in parts)
        if kind == "fail" and number not in self.repaired:
            raise Fail(number)
        if kind == "overrun" and number not in self.repaired:
            time.sleep(120)
        if kind == "return":
            return self.step.enqueue(total, "return" if total % 3 else "add", [1] if total % 3 else [])
        if kind == "fan out":
            return self.step.enqueue(total, "add", self.step.enqueue_many([(1, "add", [])] * 3))
        if kind == "fail once" and number not in self.repaired:
            self.repaired.add(number)
            raise OSError
        return total

    def enqueue(self, seed, size, kinds=KINDS[:-1]):
        """Return the jobs of a graph, each with its kind, the numbers of its arguments, and its `allow_failures`."""
        choices = random.Random(seed)
        graph: list[tuple[Job, str, list[int], bool]] = []
        for number in range(size):
            kind, allows = choices.choice(kinds), choices.random() < 0.2
            parts = choices.sample(range(number), min(number, choices.choice([0, 1, 1, 3])))
            task = self.step.options(allow_failures=allows, line=choices.choice([None, None, "a"]))
            graph.append(
                (task.enqueue(number, kind, [graph[part][0] for part in parts]), kind, parts, allows)
            )
        return graph

    def expected(self, graph, canceled=()):
        """Return the result of each job, or its status if it has none."""
        ends = []
        for number, (_, kind, parts, allows) in enumerate(graph):
            values = [ends[part] for part in parts]
            if number in canceled or "canceled" in values:
                ends.append("canceled")
            elif (kind in ("fail", "overrun") and number not in self.repaired) or (
                "failed" in values and not allows
            ):
                ends.append("failed")
            else:
                total = number + sum(-1 if value == "failed" else value for value in values)
                ends.append({"return": total + -total % 3, "fan out": total + 3}.get(kind, total))
        return ends


def ends_of(graph):
    """Return the result of each job, or its status if it has none."""
    return [job.result(0) if job.status() == "done" else job.status() for job, *_ in graph]


def check_random_graph(tasks, seed, size):
    """Cancel a job, run the others, and then discard the failures."""
    graphs = Graphs(tasks)
    graph = graphs.enqueue(seed, size)
    assert graph[size // 2][0].cancel()
    expected = graphs.expected(graph, [size // 2])
    assert [end == "canceled" for end in ends_of(graph)] == [end == "canceled" for end in expected]
    tasks.drain()
    assert ends_of(graph) == expected
    assert sorted(graphs.handled) == sorted(job.id for job, *_ in graph if job.status() == "failed")
    tasks.queue.discard_failures()
    assert keys_left(tasks) == []
