"""Lets actors wait for the locks of `fcntl.flock` in simulated time, and frees them when their process ends."""

from __future__ import annotations

import contextlib
import functools
import os
import weakref
from typing import Any, NamedTuple

from coterie._base.system import files
from coterie.testing._actors.simulator.scheduler import Process
from coterie.testing._actors.simulator.simulation import Simulation, current, outside_simulation

# The bits of an operation, which are the same on all systems.
_SHARED = 1
_NONBLOCKING = 4
_UNLOCK = 8


class _Claim(NamedTuple):
    """A process holds the lock of a file, or has asked for it."""

    process: Process
    file: tuple[int, int]


# For each run, the claims by their descriptors.
_claims = weakref.WeakKeyDictionary[Simulation, dict[int, _Claim]]()


def before_flock(_module: object, file: Any, operation: int, /) -> object:
    """Wait in simulated time for the other actors' locks, and let the original `flock` run."""
    __tracebackhide__ = True
    descriptor = file.fileno() if hasattr(file, "fileno") else file
    if isinstance(descriptor, int):
        _claim(descriptor, operation)
    return NotImplemented


def _claim(descriptor: int, operation: int) -> None:
    __tracebackhide__ = True
    thread: Any = current.thread
    simulation = current.simulation
    claims = _claims.setdefault(simulation, {})
    if operation & _UNLOCK or (file := _file_of(descriptor)) is None:
        claims.pop(descriptor, None)
        return
    claim = _Claim(thread.process, file)
    if claims.get(descriptor) != claim:
        claims[descriptor] = claim
        thread.process.resources.callback(_free, claims, descriptor, claim)
    # A process outside the simulation frees its lock in real time.
    has_rival = any(other != descriptor and it.file == file for other, it in claims.items())
    take = functools.partial(_take, descriptor, is_shared=bool(operation & _SHARED))
    if has_rival and not operation & _NONBLOCKING and not take():
        simulation.wait(thread, take, None)


def _file_of(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _take(descriptor: int, *, is_shared: bool) -> bool:
    """Try to take a lock, and return whether the application's own call would now return at once."""
    with outside_simulation(), contextlib.suppress(OSError):
        return files.try_lock(descriptor, shared=is_shared)
    return True


def _free(claims: dict[int, _Claim], descriptor: int, claim: _Claim) -> None:
    if claims.get(descriptor) != claim:
        return
    del claims[descriptor]
    # The descriptor may have been closed, and its number used again.
    if _file_of(descriptor) == claim.file:
        with outside_simulation(), contextlib.suppress(OSError):
            files.unlock(descriptor)
