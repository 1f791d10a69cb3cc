"""Importing this module makes every fork wait until the threads of pools and proxies have left Python code."""

from __future__ import annotations

import gc

from coterie._base.system import at_fork
from coterie._coterie import pool_hold, pool_pin, pool_resume

# Seconds to wait for pool and proxy threads to pause. A user's callback or task may keep them busy for longer.
_TIMEOUT = 0.2
# Whether the garbage collector was enabled, for each fork in progress.
_gc_was_enabled: list[bool] = []


def _before_fork() -> None:
    # Disable the garbage collector, because it might collect an old pool whose finalizer waits for the threads that are
    # paused here.
    is_enabled = gc.isenabled()
    _gc_was_enabled.append(is_enabled)
    if is_enabled:  # Otherwise another thread may have paused it, and be about to enable it.
        gc.disable()
    pool_hold(_TIMEOUT)
    # Pin the shared memory only after `pool_hold`, when the pools' threads can no longer create new views of it.
    pool_pin()


def _after_fork(*, child: bool = False) -> None:
    pool_resume(child)
    if child:
        # Of the forks in progress, only the first has found the collector enabled. The others never end here.
        was_enabled = any(_gc_was_enabled)
        _gc_was_enabled.clear()
    else:
        was_enabled = _gc_was_enabled.pop()
    if was_enabled:
        gc.enable()


# These hooks run at every fork, including forks that the user's program makes. No pool or proxy thread may
# hold one of Python's locks during a fork, because the lock would stay locked in the child.
at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=lambda: _after_fork(child=True))
