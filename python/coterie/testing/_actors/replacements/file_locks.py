"""Lets actors wait for the locks of `fcntl.flock` in simulated time, and frees them when their process ends.

`lock` replaces that function during a test. Only an audit hook can intercept an original that a program has kept. A hook
cannot be removed, and slows down functions such as `id`, so it is added only when an actor is seen to call an original.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from coterie._base.system import files
from coterie.testing._actors.simulator.scheduler import Process
from coterie.testing._actors.simulator.simulation import Simulation, current, really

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


def lock(flock: Callable[..., None], file: Any, operation: int, /) -> None:
    """Call the original `flock`, after waiting in simulated time for the other actors' locks."""
    __tracebackhide__ = True
    descriptor = file.fileno() if hasattr(file, "fileno") else file
    if isinstance(descriptor, int):
        _before_flock(descriptor, operation)
    with really():
        flock(file, operation)


def note_compiled_call(function: object) -> None:
    """Add the audit hook, if an actor is about to call the original `flock`."""
    if current.thread is not None and getattr(function, "__name__", "") == "flock":
        _add_hook()


@functools.cache
def _add_hook() -> None:
    """Call `_on_flock` for its event, and run no Python code for any other.

    Python code could switch threads during the event of `sys.settrace`, and Python 3.11 then refuses that call in
    the other thread. So one built-in function assigns each event's arguments to an attribute, and another drops them.
    """
    events = type("Events", (), {"fcntl.flock": property(fset=_on_flock)})()
    sys.addaudithook(functools.partial(setattr, events))
    sys.addaudithook(vars(events).pop)


def _on_flock(_events: object, arguments: tuple[Any, ...]) -> None:
    __tracebackhide__ = True
    if current.thread is not None:
        _before_flock(*arguments)


def _before_flock(descriptor: int, operation: int) -> None:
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
    with really(), contextlib.suppress(OSError):
        return files.try_lock(descriptor, shared=is_shared)
    return True


def _free(claims: dict[int, _Claim], descriptor: int, claim: _Claim) -> None:
    if claims.get(descriptor) != claim:
        return
    del claims[descriptor]
    # The descriptor may have been closed, and its number used again.
    if _file_of(descriptor) == claim.file:
        with really(), contextlib.suppress(OSError):
            files.unlock(descriptor)
