"""The start of a worker that multiprocessing has spawned. Each such worker imports this module, so it imports little."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from coterie._pool.functions import loads
from coterie._pool.worker import WorkerSetup, work
from coterie._serialization import imported

#: A pickle, and the definitions that a worker needs to unpickle it.
Candidate = tuple[imported.Definitions, bytes]


def receive(
    passed: list[Any], worker: int, setup: WorkerSetup, is_asked: bool, pickles: list[Candidate]
) -> Callable[[], None]:
    """Return the main function of a worker that has just imported the script."""
    sentinel, *files = (each.detach() for each in passed)
    setup.files[worker] = tuple(files)  # the descriptors may have other numbers in this process
    definitions = imported.definitions()
    if is_asked:
        setup.relay.report_definitions(definitions)
    if pickles:
        usable = (data for needed, data in pickles if needed.items() <= definitions.items())
        # If no pickle is usable, the first one fails with the name that is missing.
        setup.initializer, setup.initargs = loads(next(usable, pickles[0][1]))
    return functools.partial(work, setup, worker, sentinel, False)
