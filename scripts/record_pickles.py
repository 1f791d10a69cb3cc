"""Record the private paths in the installed release's pickles, and pickles of tasks, for tests/python/base/test_former.py.

It needs the release's wheel and the dependencies of the tests:

    PYTHONPATH=tests python scripts/record_pickles.py tests/data/release-VERSION
"""

from __future__ import annotations

import contextlib
import operator
import pickle
import sys
import tempfile
from pathlib import Path

import coterie
from coterie.tasks import Tasks
from support.serialization import pickle_samples as samples


def list_private_paths() -> list[str]:
    public = samples.public_names()
    objects = public | samples.errors() | samples.recorded_objects() | samples.bags() | samples.arrays()
    with coterie.Cluster(1) as cluster, cluster.connect() as client:
        paths = samples.names_in_pickles(objects | samples.handles(client))
        paths |= samples.names_in(samples.pickle_asynchronous_handles(cluster, pickle.dumps))
    return sorted(paths - public.keys())


def pickle_tasks() -> bytes:
    """Pickle a `Tasks` and its task. They have no client, so that the pickle has no address."""
    tasks = Tasks("recorded", result_ttl=60, result_budget="1 MiB", tries=2)
    task = tasks.task(operator.add, name="add", tries=1)
    return pickle.dumps((tasks, task, task.options(key="sum")))


def main() -> None:
    target = Path(sys.argv[1]).resolve()
    (target / "tasks.pickle").write_bytes(pickle_tasks())
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        paths = list_private_paths()
    (target / "pickled-paths.txt").write_text("".join(f"{path}\n" for path in paths), encoding="utf-8")


if __name__ == "__main__":
    main()
