"""Runs calls on a private copy of a stored state, and computes what has to be written. It uses no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from coterie import _coterie
from coterie._cluster.recipes.objects.class_attributes import class_attributes_of
from coterie._cluster.recipes.objects.outbox import Unsent
from coterie._cluster.recipes.objects.records import PART
from coterie._cluster.recipes.objects.replicas import Outcome, Replica
from coterie.exceptions import ConfigError

# Loading and pickling an unchanged state can give other bytes, as when equal strings become one. A state up to this size
# is therefore also pickled before the calls. For a larger one, that would cost more than a needless patch does.
_EXACT_BYTES_MAX = 64_000


class Base(NamedTuple):
    """The state on which calls run."""

    data: bytes
    #: The number of changes that have led to this state.
    commands: int
    #: The attributes that factories have given the object.
    declared: set[str]
    #: Whether `data` is what is stored. It is not if this process has migrated it, or has added attributes.
    is_stored: bool


class Change(NamedTuple):
    """A new state."""

    data: bytes
    #: The result of loading `data`.
    state: object
    #: What turns the stored state into `data`; None if the whole state has to be written.
    patch: bytes | None


class RefusedError(Exception):
    """One of the calls must change nothing, and raise `error`."""

    def __init__(self, error: BaseException) -> None:
        super().__init__()
        self.error = error


def attempt(replica: Replica, base: Base, calls: Sequence[Unsent]) -> tuple[list[Outcome], Change | None]:
    """Run calls in order. Return their outcomes, and the new state if it differs. Raise `RefusedError` otherwise."""
    codec = replica.codec
    try:
        state = codec.checked(base.data)
        before = codec.saved(state, for_patches=True) if len(base.data) <= _EXACT_BYTES_MAX else base.data
        outcomes = [call.context.run(_run, replica, state, call.command) for call in calls]
        data = codec.saved(state, for_patches=True)
        patch = b"" if data == before else _coterie.patch_between(base.data, data, PART)
        if patch == b"":
            return outcomes, None
        return outcomes, Change(data, codec.checked(data), patch if base.is_stored else None)
    except ConfigError as error:
        error.add_note(f"{replica.name!r} is unchanged.")
        raise RefusedError(error) from None


def _run(replica: Replica, state: object, command: bytes) -> Outcome:
    call = replica.codec.loads(command, replica.kind)
    attributes = class_attributes_of(replica.kind) if replica.checks_methods else []
    outcome = replica.run(state, call)
    if changed := [each for each in attributes if each.has_changed()]:
        for each in changed:
            each.restore()
        raise ConfigError(
            f"{replica.kind.__name__}.{call[0]} changes the class attribute {changed[0].name!r}, which is not stored: "
            "set it in __init__. If it is only a cache, open the object with check_methods=False"
        )
    # Ctrl-C, or the `SystemExit` of a signal handler, may have stopped the method anywhere.
    if outcome.error is not None and not isinstance(outcome.error, Exception):
        raise RefusedError(outcome.error)
    return replica.answer(state, call, outcome)
