"""Clients under gevent's monkey patch, where a blocking compiled call would stop all other greenlets."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import cast

from coterie import _coterie
from coterie._cluster.client.cores import Core

# Each waiting greenlet occupies a thread, and a greenlet that holds a lock needs a free one to release it.
_THREADS = 1000
_COMPILED = (_coterie.ClientCore, _coterie.ClientHold, _coterie.ClientQueue, _coterie.ClientWatch)


def beside_greenlets(core: Core) -> Core:
    """Return the core as it is; or, under gevent's patch, a wrapper that makes its calls in threads."""
    # No import: a program that has applied the patch has loaded this module already.
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return core
    if not isinstance(core, _coterie.ClientCore):
        return core  # written in Python, where gevent's patch works
    from gevent.threadpool import ThreadPool  # type: ignore[import-not-found,import-untyped,unused-ignore]  # noqa: PLC0415

    return cast("Core", _Waiting(core, ThreadPool(_THREADS).apply))


class _Waiting:
    """Has the attributes of a compiled object, and calls its methods in the threads of a pool."""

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
    """Return the result and the exception of a call, because gevent would print the exceptions of its threads."""
    try:
        return call(), None
    except BaseException as error:  # noqa: BLE001 - the greenlet raises it
        return None, error
