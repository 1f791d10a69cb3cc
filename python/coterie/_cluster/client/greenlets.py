"""Clients under gevent's monkey patch, where a blocking compiled call would stop all other greenlets."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import cast

from coterie import _coterie
from coterie._cluster.client.cores import Core

# The thread pool is large because each waiting greenlet occupies a thread, and a greenlet that holds a lock needs a
# free thread to release the lock.
_THREADS = 1000
_COMPILED = (_coterie.ClientCore, _coterie.ClientHold, _coterie.ClientQueue, _coterie.ClientWatch)


def beside_greenlets(core: Core) -> Core:
    """Return `core`, or under gevent's monkey patch a wrapper that runs the core's calls in threads."""
    # The module is looked up, not imported, because a program that has applied the patch has already loaded it.
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return core
    if not isinstance(core, _coterie.ClientCore):
        return core  # this core is written in Python, so gevent's patch covers it
    from gevent.threadpool import ThreadPool  # type: ignore[import-not-found,import-untyped,unused-ignore]  # noqa: PLC0415

    return cast("Core", _Waiting(core, ThreadPool(_THREADS).apply))


class _Waiting:
    """A proxy for a compiled object, which calls the object's methods in a thread pool."""

    def __init__(self, inner: object, apply: Callable[..., tuple[object, BaseException | None]]) -> None:
        self._inner, self._apply = inner, apply

    def __getattr__(self, name: str) -> object:
        attribute = getattr(self._inner, name)
        if not callable(attribute):
            return attribute

        def call(*args: object, **named: object) -> object:
            result, error = self._apply(_outcome, (functools.partial(attribute, *args, **named),))
            if error is not None:
                raise error
            # Locks and watches have methods that block, too.
            return _Waiting(result, self._apply) if isinstance(result, _COMPILED) else result

        return call


def _outcome(call: Callable[[], object]) -> tuple[object, BaseException | None]:
    """Return a call's result and exception as a pair, because gevent prints exceptions raised in its threads."""
    try:
        return call(), None
    except BaseException as error:  # noqa: BLE001 - the greenlet raises it
        return None, error
