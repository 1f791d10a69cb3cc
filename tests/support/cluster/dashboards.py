"""Jobs for the tests of the dashboard, and a shell for the commands on its page."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from coterie.tasks import Job, Tasks, current_job
from support.waiting import TIMEOUT

#: Part of the values of these jobs.
SECRET = "confidential"


def fail_jobs(tasks: Tasks, name: str, count: int = 1, value: str = SECRET) -> list[Job[Any]]:
    """Let some jobs of a new task raise `KeyError` in both of their tries."""

    @tasks.task(name=name, tries=2)
    def fail(card: str) -> None:
        raise KeyError(card)

    jobs = fail.enqueue_many([(value,)] * count)
    tasks.drain()
    return jobs


@contextlib.contextmanager
def running_job(tasks: Tasks, name: str, progress: object) -> Iterator[Job[Any]]:
    """Provide a job that has reported its progress, and runs until the block ends."""
    has_reported, may_end = threading.Event(), threading.Event()

    @tasks.task(name=name)
    def run(_: str) -> None:
        current_job().report(progress)
        has_reported.set()
        may_end.wait()

    job = run.enqueue(SECRET)
    with ThreadPoolExecutor(1) as threads:
        drained = threads.submit(tasks.drain)
        try:
            assert has_reported.wait(TIMEOUT)
            yield job
        finally:
            may_end.set()
        drained.result()


def paste(command: str, directory: Path) -> str:
    """Run a command in a shell that has none of Coterie's variables, and return its output."""
    script = f'coterie() {{ {shlex.quote(sys.executable)} -m coterie "$@"; }}\n{command}'
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COTERIE_")}
    directory.mkdir(exist_ok=True)
    result = subprocess.run(
        ["bash", "-c", script], cwd=directory, env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout
