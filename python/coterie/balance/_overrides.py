"""Calls the `pick` and `done` of a subclass, with those arguments that they take, and sees what they count."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from coterie import _coterie
from coterie._base.address import safe_repr
from coterie._base.subclassing import Call
from coterie._base.types import Key
from coterie._base.warning import warn_caller

if TYPE_CHECKING:
    from coterie.balance._balancer import Backend, Balancer

# The `id` of each balancer whose `pick` is running for `call_pick`. That method may take a lease itself.
_picking: ContextVar[tuple[int, ...]] = ContextVar("picking", default=())
# What `counted_requests` is recording.
_counted: ContextVar[tuple[object, Counter[Any]] | None] = ContextVar("counted", default=None)


@contextlib.contextmanager
def counted_requests(balancer: Balancer[Backend]) -> Iterator[Counter[tuple[Backend, int]]]:
    """Record how many requests the base class begins and ends within the block, by backend and 1 or -1.

    The balancer's own counters cannot tell this, because other threads change them meanwhile.
    """
    balancer._observe()  # noqa: SLF001 - shared within the package
    counts = Counter[Any]()
    # All layers of a balancer share this lock, so it identifies their counters.
    token = _counted.set((balancer._changes, counts))  # noqa: SLF001 - the same
    try:
        yield counts
    finally:
        _counted.reset(token)


def recorded_counts(balancer: Balancer[Backend]) -> Counter[tuple[Backend, int]] | None:
    """Return the record of the innermost `counted_requests` block, if that block is for this balancer."""
    lock, counts = _counted.get() or (None, None)
    return counts if lock is balancer._changes else None  # noqa: SLF001 - shared within the package


def listed_exclusions(exclude: Iterable[Backend] | None) -> list[Backend]:
    """Return the argument `exclude` as a list."""
    if isinstance(exclude, (str, bytes)):
        raise TypeError("exclude is one text, not several backends; put it into a list")
    return [] if exclude is None else list(exclude)


def call_pick(balancer: Balancer[Backend], key: Key | None, exclude: list[Backend]) -> Backend:
    """Return the choice of a balancer's `pick` if the request may go there, and else that of its built-in policy."""
    if id(balancer) in _picking.get():
        return _pick_by_policy(balancer, key, exclude)
    backends = balancer.backends
    if all(backend in exclude for backend in backends):
        return _pick_by_policy(balancer, key, exclude)  # raises `NoBackendError`, with the reasons
    # Prefer a call without the arguments that say nothing, so that the method's own defaults apply.
    keys: list[tuple[Any, ...]] = [(), (None,)] if key is None else [(key,), ()]
    exclusions: list[dict[str, Any]] = [{"exclude": exclude}, {}] if exclude else [{}, {"exclude": exclude}]
    calls = [Call(args, options) for options in exclusions for args in keys]
    call = next((call for call in calls if call.fits(balancer.pick)), None)
    title = f"{type(balancer).__name__}.pick"
    if call is None:
        problem = f"{title} needs other arguments than key and exclude"
    else:
        token = _picking.set((*_picking.get(), id(balancer)))
        try:
            backend = balancer.pick(*call.args, **call.options)
        finally:
            _picking.reset(token)
        if backend in exclude:
            counts = recorded_counts(balancer)
            if counts is None or counts[backend, 1] > counts[backend, -1]:
                balancer._undo_pick(backend)  # noqa: SLF001 - shared within the package
            problem = f"{title} has returned {safe_repr(backend)}, which must not get this request"
        elif backend in backends or backend in balancer.backends:
            return backend
        else:
            problem = f"{title} has returned {safe_repr(backend)}, which is not in service"
    warn_caller(
        f"{problem}, so the built-in policy chooses instead; define it as pick(self, key=None, *, exclude=None), "
        "and return one of self.backends that is not in exclude"
    )
    return _pick_by_policy(balancer, key, exclude)


def call_done(balancer: Balancer[Backend], backend: Backend, latency: float, *, ok: bool) -> None:
    """Report the end of a request to a balancer's `done`."""
    calls = [
        Call((backend, latency, ok), {}),
        Call((backend, latency), {"ok": ok}),
        Call((backend, latency), {}),
    ]
    if call := next((call for call in calls if call.fits(balancer.done)), None):
        balancer.done(*call.args, **call.options)
        return
    warn_caller(
        f"{type(balancer).__name__}.done is not called for this request; "
        "define it as done(self, backend, latency, ok=True)"
    )
    _coterie.Balancer.done(balancer, backend, latency, ok)


def _pick_by_policy(balancer: Balancer[Backend], key: Key | None, exclude: list[Backend]) -> Backend:
    backend: Backend = balancer._pick_by_policy(key, exclude)  # noqa: SLF001 - shared within the package
    return backend
