"""Compares a chain and a join of jobs with Celery and DBOS.

    python benches/bench_graphs.py [--chain 100] [--join 5000] [--rounds 3] [NAME…]

`make set-up-bench` installs the peers. In each round, each contestant gets a new server that syncs every write: one member,
Redis with `appendfsync always`, or PostgreSQL. All run eight jobs at a time and store every result. A graph is timed from its
first enqueue to its final result, which is checked.

For "DBOS", the jobs are steps of one workflow in the caller's process, which is its fastest form. For "DBOS, queued", they are
workflows on a queue. That takes minutes, so it runs only if you name it.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench_backlogs import cpu_of_children
from bench_kit import postgres_server, redis_server
from bench_tasks import DIRECTORIES, worker
from figures import record

import coterie


class Contestant(NamedTuple):
    """A library with its settings."""

    #: Its module in `task_apps`.
    module: str
    #: The arguments of `python -m` for its worker, if it has one.
    worker: str = ""
    #: The functions of the module. Each name ends with "chain" or "join".
    graphs: tuple[str, ...] = ("chain", "join")


SLOTS = 8
#: A peer's graph that has taken so many seconds is left out of later rounds.
SLOW = 10
#: The title of each of our graphs.
TITLES = {
    "chain": "a chain of {chain:,}",
    "returned_chain": "a chain of {chain:,} returned jobs",
    "join": "a join of {join:,}",
    "returned_join": "a join of {join:,} that a job fans out",
}
CELERY_WORKER = "celery --app graphs_celery worker --concurrency {slots} --without-gossip --without-mingle --without-heartbeat"
PEERS = {
    "Celery": Contestant("graphs_celery", CELERY_WORKER),
    "DBOS": Contestant("graphs_dbos"),
    "DBOS, queued": Contestant("graphs_dbos", graphs=("queued_chain", "queued_join")),
}
OUR_WORKER = "coterie worker graphs_coterie --concurrency {slots}"
OURS = {
    "in eight processes": Contestant("graphs_coterie", OUR_WORKER, (*TITLES,)),
    "in one process": Contestant("graphs_coterie", f"{OUR_WORKER} --processes 1", (*TITLES,)),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--chain", type=int, default=100, help="jobs in a chain")
    parser.add_argument("--join", type=int, default=5000, help="parts of a join")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("peers", nargs="*", metavar="NAME", help="by default Celery and DBOS")
    options = parser.parse_args()
    if unknown := set(options.peers) - PEERS.keys():
        parser.error(f"there is no peer {min(unknown)!r}")
    peers = {name: PEERS[name] for name in options.peers or ["Celery", "DBOS"]}
    sizes = {"chain": options.chain, "join": options.join}
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    for _ in range(options.rounds):
        for name, contestant in (peers | OURS).items():
            with running(contestant):
                for graph in contestant.graphs:
                    measured = times[name, graph if name in OURS else shape_of(graph)]
                    if name in OURS or max(measured, default=0) < SLOW:
                        measured.append(time_graph(contestant.module, graph, sizes[shape_of(graph)]))
                        print(f"{name}, {graph}: {measured[-1]:.3f} s", flush=True)
    for graph, title in TITLES.items():
        for name in OURS:
            theirs = {peer: times[peer, shape_of(graph)] for peer in peers}
            compare(f"{title.format(**sizes)}, {name}", times[name, graph], theirs)


def shape_of(graph: str) -> str:
    return graph.rpartition("_")[2]


def compare(title: str, ours: list[float], peers: dict[str, list[float]]) -> None:
    print(f"\n{title}: Coterie {median(ours):.3f} s")
    for peer, theirs in peers.items():
        print(f"  {peer:12} {median(theirs):8.3f} s   {median(theirs) / median(ours):5.2f} x")
        record(title, peer, "s", theirs=theirs, ours=ours)


def time_graph(module: str, graph: str, count: int) -> float:
    """Run a graph from a new process, check its result, and return its seconds."""
    program = f"import graph_jobs, {module}; graph_jobs.time_graph({module}.{graph}, {count})"
    result, seconds = subprocess.check_output([sys.executable, "-c", program], timeout=600).split()[-2:]
    expected = count if shape_of(graph) == "chain" else sum(number**2 for number in range(count))
    assert int(result) == expected, f"{module}.{graph} has returned {int(result)}, and not {expected}"
    return float(seconds)


@contextlib.contextmanager
def running(contestant: Contestant) -> Iterator[None]:
    """Start a contestant's server and worker, and work in a temporary directory."""
    # These variables could send a peer to another server.
    for name in [name for name in os.environ if name.startswith(("CELERY_", "DBOS_"))]:
        del os.environ[name]
    peers, apps = DIRECTORIES
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(stack.enter_context(tempfile.TemporaryDirectory())))
        if contestant.module == "graphs_celery":
            peers = str(Path(peers, "for-celery"))
            _, port = stack.enter_context(redis_server("--appendonly", "yes", "--appendfsync", "always"))
            os.environ["BENCH_REDIS_PORT"] = str(port)
        elif contestant.module == "graphs_dbos":
            os.environ["BENCH_POSTGRES_PORT"] = str(stack.enter_context(postgres_server()).port)
        else:
            cluster = stack.enter_context(coterie.Cluster(1, processes=True))
            os.environ.update(COTERIE_URL=cluster.url, COTERIE_SECRET=cluster.secret.decode())
        os.environ.update(PYTHONPATH=os.pathsep.join([peers, apps]), BENCH_SLOTS=str(SLOTS))
        if contestant.worker:
            stack.enter_context(worker(contestant.worker, SLOTS))
            time_graph(contestant.module, "join", 4 * SLOTS)
            await_idle_worker()
        yield


def await_idle_worker() -> None:
    """Wait until the worker's processes use almost no CPU. Its first jobs may end before all of them have started."""
    for _ in range(100):
        before = cpu_of_children()
        time.sleep(0.2)
        if cpu_of_children() - before < 0.03:
            return
    sys.exit("the worker is busy, although it has no jobs")


if __name__ == "__main__":
    main()
