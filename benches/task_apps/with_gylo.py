"""The jobs as gylo's tasks. Run as a program, this module starts the worker."""

import os
import subprocess
import sys
from pathlib import Path

import gylo
import jobs

PROGRAM = Path(sys.prefix, "task-peers/bin/gylo")
os.environ["DATABASE_URL"] = f"postgres://test@127.0.0.1:{os.environ['BENCH_POSTGRES_PORT']}/postgres"
app = gylo.Gylo()
suspend = app.task(jobs.suspend, store_result=True)


async def fill(count: int) -> None:
    import asyncpg  # noqa: PLC0415 - the worker does not need it

    subprocess.run([PROGRAM, "migrate"], check=True, capture_output=True)  # noqa: ASYNC221 - nothing else runs
    connection = await asyncpg.connect(os.environ["DATABASE_URL"])
    await jobs.time_enqueues(count, lambda size: suspend.enqueue_many(connection, [((0,), {})] * size))


if __name__ == "__main__":
    options = f"worker --app with_gylo:app --processes 1 --concurrency {jobs.SLOTS}".split()
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"  # where it looks for Python
    os.execve(PROGRAM, [PROGRAM, *options], os.environ | {"PATH": path})
