"""Importing this module makes every fork wait until the threads of pools and proxies have left Python code."""

from __future__ import annotations

import gc
import os

from coterie._coterie import pool_hold, pool_pin, pool_resume

# Seconds to wait for these threads. A callback or a task of the user may keep them busy for longer.
_TIMEOUT = 0.2
# Whether the garbage collector was on, for each fork that is under way.
_gc_was_enabled: list[bool] = []


def _before_fork() -> None:
    # The garbage collector might find an old pool, whose finalizer waits for the threads that are held here.
    _gc_was_enabled.append(gc.isenabled())
    gc.disable()
    pool_hold(_TIMEOUT)
    # After the hold, so that the pools' threads make no further views of shared memory before the fork.
    pool_pin()


def _after_fork(*, child: bool = False) -> None:
    pool_resume(child)
    if _gc_was_enabled.pop():
        gc.enable()


# At every fork, by this package or by the user's program: none of these threads may hold one of Python's
# locks at that moment, because the lock would stay taken in the child.
os.register_at_fork(
    before=_before_fork,
    after_in_parent=_after_fork,
    after_in_child=lambda: _after_fork(child=True),
)
