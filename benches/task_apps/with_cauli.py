"""The jobs as cauli's tasks. Run as a program, this module starts the worker."""

import os
import sys
import sysconfig
from pathlib import Path

import jobs
from cauli import Cauli

app = Cauli(redis_url=f"redis://127.0.0.1:{jobs.REDIS_PORT}/0")
suspend = app.task()(jobs.suspend)


async def fill(count: int) -> None:
    async def enqueue(size: int) -> None:
        app.enqueue_many([(suspend, (0,))] * size)

    await jobs.time_enqueues(count, enqueue)


if __name__ == "__main__":
    # The worker is a program in Rust that embeds Python.
    program = Path(sys.prefix, "task-peers/bin/cauli-worker")
    options = f"-A with_cauli:app -c {jobs.SLOTS} --procs 1 --log-level warn".split()
    libraries = {"LD_LIBRARY_PATH": sysconfig.get_config_var("LIBDIR"), "VIRTUAL_ENV": sys.prefix}
    os.execve(program, [program, *options], os.environ | libraries)
