"""Calls the `pick` and `done` of a subclass, and sees what they count."""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from coterie._base.address import safe_repr
from coterie._base.types import Key
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie.balance._balancer import Backend, Balancer

# The `id` of each balancer whose `pick` is running for `call_pick`. That method may take a lease itself.
_picking: ContextVar[tuple[int, ...]] = ContextVar("picking", default=())
_observation: ContextVar[Observation | None] = ContextVar("observation", default=None)


class Observation:
    """A ``with`` block that lists the requests that the base class begins (1) and ends (-1) within it.

    The balancer's own counters cannot tell this, because other threads change them meanwhile.
    """

    def __init__(self, balancer: Balancer[Any]) -> None:
        self.balancer = balancer
        self.changes: list[tuple[object, int]] = []

    def __enter__(self) -> list[tuple[object, int]]:
        self._token = _observation.set(self)
        self.balancer._observe(True)  # noqa: SLF001 - shared within the package
        return self.changes

    def __exit__(self, *_: object) -> None:
        self.balancer._observe(False)  # noqa: SLF001 - shared within the package
        _observation.reset(self._token)


def observed_changes(balancer: Balancer[Any]) -> list[tuple[object, int]] | None:
    """Return the list of the innermost `Observation`, if it is for a layer of this balancer."""
    observation = _observation.get()
    is_own = observation is not None and observation.balancer._stack is balancer._stack  # noqa: SLF001 - all layers share it
    return observation.changes if observation and is_own else None


def is_open(changes: list[tuple[object, int]], backend: object) -> bool:
    """Return whether an `Observation` has seen more of a backend's requests begin than end."""
    return changes.count((backend, 1)) > changes.count((backend, -1))


def listed_exclusions(exclude: Iterable[Backend] | None) -> list[Backend]:
    """Return the argument `exclude` as a list."""
    if isinstance(exclude, (str, bytes)):
        raise TypeError("exclude is one text, not several backends; put it into a list")
    return [] if exclude is None else list(exclude)


def call_pick(balancer: Balancer[Backend], key: Key | None, exclude: list[Backend]) -> Backend:
    """Return the choice of a balancer's `pick`, or raise `ConfigError` if the request must not go there."""
    backends = balancer.backends
    if id(balancer) in _picking.get() or all(backend in exclude for backend in backends):
        # Without candidates, this raises `NoBackendError` with the reasons.
        backend: Backend = balancer._pick_by_policy(key, exclude)  # noqa: SLF001 - shared within the package
        return backend
    token = _picking.set((*_picking.get(), id(balancer)))
    try:
        # The method gets a copy of `exclude`, because it may change the list.
        backend = balancer.pick(*(() if key is None else (key,)), exclude=[*exclude])
    except TypeError as error:
        _note_signature(error, "pick(self, key=None, *, exclude=None)")
        raise
    finally:
        _picking.reset(token)
    if backend not in exclude and (backend in backends or backend in balancer.backends):
        return backend
    if is_open(observed_changes(balancer) or [], backend):
        balancer._abandon(backend, False)  # noqa: SLF001 - shared within the package
    raise ConfigError(
        f"{type(balancer).__name__}.pick has returned {safe_repr(backend)}, which must not get this request; "
        "return one of self.backends that is not in exclude, or else super().pick(key, exclude=exclude)"
    )


def call_done(balancer: Balancer[Backend], backend: Backend, latency: float, *, ok: bool) -> None:
    """Report the end of a request to a balancer's `done`."""
    try:
        balancer.done(backend, latency, ok)
    except TypeError as error:
        _note_signature(error, "done(self, backend, latency, ok=True)")
        raise


def _note_signature(error: TypeError, signature: str) -> None:
    """Add the remedy to an error of the call itself, which has no frame of the method in its traceback."""
    if error.__traceback__ is not None and error.__traceback__.tb_next is None:
        error.add_note(f"Define the method as {signature}.")
