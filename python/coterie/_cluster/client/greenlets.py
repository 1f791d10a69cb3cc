"""Clients under gevent's monkey patch, where a blocking compiled call would stop all other greenlets."""

from __future__ import annotations

import sys
from typing import Any

from coterie import _coterie

# Each waiting greenlet occupies a thread, and a greenlet that holds a lock needs a free one to release it.
_THREADS = 1000
_COMPILED = (_coterie.ClientCore, _coterie.ClientHold, _coterie.ClientQueue, _coterie.ClientWatch)


def beside_greenlets(core: _coterie.ClientCore) -> _coterie.ClientCore:
    """Return the core as it is; or, under gevent's patch, a wrapper that makes its calls in threads."""
    # No import: a program that has applied the patch has loaded this module already.
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return core
    if type(core).__module__ != _coterie.__name__:
        return core  # written in Python, where gevent's patch works
    from gevent.threadpool import ThreadPool  # type: ignore[import-not-found,import-untyped,unused-ignore]  # noqa: PLC0415

    return _Waiting(core, ThreadPool(_THREADS))  # type: ignore[return-value]


class _Waiting:
    """Wraps a compiled object, and calls its methods in threads of a pool."""

    def __init__(self, inner: Any, threads: Any) -> None:
        self._inner, self._threads = inner, threads

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._inner, name)
        if not callable(attribute):
            return attribute

        def call(*args: Any, **named: Any) -> Any:
            result, error = self._threads.apply(_outcome, (attribute, args, named))
            if error is not None:
                raise error
            # Locks and watches have methods that block, too.
            return _Waiting(result, self._threads) if isinstance(result, _COMPILED) else result

        return call


def _outcome(call: Any, args: Any, named: Any) -> tuple[Any, BaseException | None]:
    """Return what a call returned, and what it raised: gevent would print the exceptions of its threads."""
    try:
        return call(*args, **named), None
    except BaseException as error:  # noqa: BLE001 - the greenlet raises it
        return None, error
