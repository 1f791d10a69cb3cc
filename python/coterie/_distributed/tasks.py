"""The data that is sent to the workers of a Dask or Ray cluster, and the wrapper around each task."""

from __future__ import annotations

import functools
import os
import pickle
import socket
import sys
from typing import Any, NamedTuple

from coterie._coterie import version
from coterie._distributed import cancellation, imports
from coterie._distributed.scope import chosen
from coterie._pool import limits
from coterie._pool.failures import dump_failure, rebuild_error
from coterie._pool.functions import Dumper
from coterie.exceptions import ConfigError

#: A pickled object: the pickle, and its large out-of-band buffers.
Parcel = tuple[bytes, list[bytearray]]

#: The function that starts each task. Do not change its name or its first parameter (the client's versions),
#: so that a worker of any release can detect a version mismatch. `_base/former.py` resolves this path.
ENTRY = "coterie._engine.graph:enter"
VERSIONS = f"Python {sys.version_info[0]}.{sys.version_info[1]} and coterie {version()}"
#: The id of this process, if it has opened a cluster. Tasks use it to detect that they run in the client's process.
client_process = 0


class Slot(NamedTuple):
    """Stands for the value of a dependency in the pickled arguments of a task."""

    position: int
    is_pickled: bool


def packed(dump: Dumper, thing: object) -> Parcel:
    """Pickle an object."""
    made = dump(thing)
    body, views = made if isinstance(made, tuple) else (made, [])
    # Use `bytearray`, because an unpickled array is writable only if its buffer is writable.
    return bytes(body), [bytearray(view) for view in views]


def opened(parcel: Parcel, *, copy: bool = False) -> Any:
    """Unpickle an object. Its arrays are writable; without `copy` they use the parcel's memory."""
    body, buffers = parcel
    return pickle.loads(body, buffers=map(bytearray, buffers) if copy else buffers)


def size_of(parcel: Parcel) -> int:
    """Return the size of a parcel in bytes."""
    body, buffers = parcel
    return len(body) + sum(map(len, buffers))


def unfit(workers: dict[str, str], wanted: str = VERSIONS) -> ConfigError:
    """Return the error for workers that cannot run tasks, naming the versions that each one has."""
    named = "; ".join(f"worker {worker} has {versions}" for worker, versions in list(workers.items())[:5])
    return ConfigError(f"{named}. Install {wanted} on all workers to match this program")


def enter(versions: str, program: imports.Program | bytes | None, pickled: Parcel, *values: object) -> object:
    """Prepare this worker for a program, and run a task with `call`.

    If the client has yet to compare the globals, return an `imports.Report` instead.
    """
    try:
        if versions != VERSIONS:
            raise unfit({f"{os.getpid()} on {socket.gethostname()}": VERSIONS}, versions)  # noqa: TRY301 - it is sent back like a task's error
        _limit_threads()
        with imports.running(program) as report:
            return call(pickled, *values) if report is None else report
    except BaseException as error:
        if cancellation.is_stop(error):
            raise
        # Wrap the exception, because Ray would change its class, and a scheduler may be unable to import the class.
        failure = dump_failure(error)
        _, summary, _ = pickle.loads(failure)
        carrier = RuntimeError(f"a task of coterie raised {summary:.1000}")
        vars(carrier)["coterie_failure"] = failure
    raise carrier


def call(pickled: Parcel, *values: Any) -> object:
    """Run a task on a worker, with the values of its dependencies."""
    function, args = opened(pickled)

    def value(one: object) -> object:
        if not isinstance(one, Slot):
            return one
        return opened(values[one.position], copy=True) if one.is_pickled else values[one.position]

    # Clear the `use_engine` setting, because a worker may be a thread in the client's process.
    token = chosen.set(None)
    try:
        return function(*(list(map(value, arg)) if type(arg) is list else value(arg) for arg in args))
    finally:
        chosen.reset(token)


def failure_in(carrier: BaseException) -> BaseException | None:
    """Return the task's exception that `enter` wrapped in `carrier`; None if `carrier` is not such a wrapper."""
    failure = vars(carrier).get("coterie_failure")
    return None if failure is None else rebuild_error(failure, "a task")


@functools.cache
def _limit_threads() -> None:
    """Limit numeric libraries to one thread, because each CPU runs a task. A worker's own setting takes precedence."""
    if client_process != os.getpid() and not limits.is_decided():
        limits.announce(1)
        limits.limit_openblas(1)
        limits.limit_others(1)
