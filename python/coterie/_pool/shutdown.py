"""Ends a pool: on `terminate`, when it is collected, or at exit. Closes its descriptors in a forked child."""

from __future__ import annotations

import _thread
import os
import time
import weakref
from multiprocessing import util
from typing import TYPE_CHECKING

from coterie._coterie import PoolCore
from coterie._pool.relay import Relay
from coterie._pool.starters import Late, Starter

if TYPE_CHECKING:
    from coterie._pool.runtime import Runtime

# What the pools of this process have open. The child of a fork closes it: it belongs to the parent, which would wait for
# the child otherwise. No weak references to pools: the child's garbage collector may find a pool first.
open_pools: set[tuple[Starter | Late, Relay | None]] = set()
# Seconds for which the garbage collector waits for the workers of a pool that nobody refers to.
_COLLECTOR_TIMEOUT = 1.0
# Seconds for which the program's exit waits for a pool that another thread is ending.
_EXIT_TIMEOUT = 10.0


def end(
    runtime: weakref.ref[Runtime], core: PoolCore, starter: Starter | Late, owner: int, relay: Relay | None
) -> None:
    """End the workers and wait until they have ended. Do nothing in a forked child: it has no workers."""
    if owner != os.getpid():
        return
    # The program's exit waits for this: a thread of the pool would crash an interpreter that is shutting down.
    ending = _thread.allocate_lock()
    ending.acquire()
    exit_wait = util.Finalize(None, ending.acquire, args=(True, _EXIT_TIMEOUT), exitpriority=-1)

    def finish() -> None:
        try:
            release(core, starter, relay, waits_for_tasks=False)
        finally:
            exit_wait.cancel()
            ending.release()

    core.terminate()
    if isinstance(starter, Late) and not starter.has_begun:
        core.watch()  # the core stops only if it is watched
    # The garbage collector may run on the thread that reaps the workers, or on one that holds a lock which that thread
    # needs. Then the pool stops only after this call has returned.
    deadline = time.monotonic() + _COLLECTOR_TIMEOUT
    while runtime() is None and not core.is_stopped():
        if time.monotonic() > deadline:
            # Not by `threading`, whose locks this thread may hold too.
            _thread.start_new_thread(finish, ())
            return
        time.sleep(0.0005)
    finish()


def release(core: PoolCore, starter: Starter | Late, relay: Relay | None, *, waits_for_tasks: bool) -> None:
    """Wait until the workers have ended, then end the pool's threads and its template."""
    core.wait_stopped()
    core.join_threads()
    chosen = starter.chosen if isinstance(starter, Late) else starter
    if chosen is not None and hasattr(chosen, "dismiss_idle") and not waits_for_tasks:
        # A thread cannot be killed, and `stop` would wait for its task.
        chosen.dismiss_idle()
    else:
        starter.stop()
    if relay is not None:
        relay.stop()
    open_pools.discard((starter, relay))


def _forked() -> None:
    for starter, relay in open_pools:
        starter.leave()
        if relay is not None:
            relay.leave()
    open_pools.clear()


os.register_at_fork(after_in_child=_forked)
