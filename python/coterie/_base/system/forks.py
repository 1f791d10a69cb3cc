"""Hooks for forked children, which also run after a fork that skips Python's hooks, as those of uWSGI do.

The compiled module calls `notice` before the child's main thread runs other Python code. A child of another thread has
no main thread, so clients call `notice` at each request, too.

In uWSGI's master, such a fork also waits until Coterie's threads are idle, because nothing resets the child's GIL.
"""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Callable
from os import getpid
from typing import TYPE_CHECKING

from coterie import _coterie
from coterie._coterie import forks_generation

if TYPE_CHECKING:
    import threading

# Seconds between two checks of an event, in `wait`.
_POLL_INTERVAL = 0.05

_child_hooks: list[_ChildHook] = []
# The generation in which the hooks have last run.
_noticed = [forks_generation()]
# The process from which uWSGI will fork its workers. The server provides this module before it loads an application.
_preforking = getpid() if getattr(sys.modules.get("uwsgi"), "worker_id", lambda: None)() == 0 else None


def at_fork(**hooks: Callable[[], object]) -> None:
    """Like `os.register_at_fork`. If `after_in_child` is the only hook, it runs after every kind of fork."""
    if hooks.keys() == {"after_in_child"}:
        hooks["after_in_child"] = hook = _ChildHook(hooks["after_in_child"])
        _child_hooks.append(hook)
    if sys.platform != "win32":
        os.register_at_fork(**hooks)


def notice() -> None:
    """Run the hooks, if this process is a forked child in which they have not run."""
    if _noticed[0] != forks_generation():
        _noticed[0] = forks_generation()
        for hook in _child_hooks:
            hook()


def begin_thread() -> None:
    """Keep uWSGI from forking until this background thread waits for a client, or in `wait`."""
    if _must_pause():
        _coterie.forks_sleep(0)


def wait(event: threading.Event, seconds: float) -> bool:
    """Like `event.wait`, but the thread does not wake while uWSGI forks: the worker would never get the GIL."""
    if not _must_pause():
        return event.wait(seconds)
    deadline = time.monotonic() + seconds
    while not event.is_set() and (left := deadline - time.monotonic()) > 0:
        _coterie.forks_sleep(min(left, _POLL_INTERVAL))
    return event.is_set()


def _must_pause() -> bool:
    if _preforking != getpid():
        return False
    monkey = sys.modules.get("gevent.monkey")
    return monkey is None or not monkey.is_module_patched("threading")  # a greenlet must not block its thread


class _ChildHook:
    """A function that runs once in each child, whether Python or `notice` comes first."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function
        self._generation = forks_generation()

    def __call__(self) -> None:
        if self._generation != forks_generation():
            self._generation = _noticed[0] = forks_generation()
            self._function()


_coterie.forks_watch(notice, _preforking is not None)
at_fork(
    before=functools.partial(_coterie.forks_note_hooks, has_hooks=True),
    after_in_parent=functools.partial(_coterie.forks_note_hooks, has_hooks=False),
)
