"""Runs calls on a private copy of a stored state, and computes what has to be written. It uses no I/O."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import NamedTuple

from coterie import _coterie
from coterie._cluster.recipes.objects.class_attributes import class_attributes_of, may_count
from coterie._cluster.recipes.objects.outbox import Unsent
from coterie._cluster.recipes.objects.records import PART
from coterie._cluster.recipes.objects.replicas import Outcome, Replica
from coterie.exceptions import ConfigError

# Loading and pickling an unchanged state can give other bytes, as when equal strings become one. A state up to this size
# is therefore also pickled before the calls. For a larger one, that would cost more than a needless patch does.
_EXACT_BYTES_MAX = 64_000
# A counter in a class changes in each run of a call. A lazy attribute does not, nor one that another thread changes.
_RUNS_MAX = 6


class Base(NamedTuple):
    """The state on which calls run."""

    data: bytes
    #: The number of changes that have led to this state.
    commands: int
    #: The attributes that factories have given the object.
    declared: set[str]
    #: Whether `data` is what is stored. It is not if this process has migrated it, or has added attributes.
    is_stored: bool
    #: A copy of the state if that has no `data`, because an earlier release has left a value that cannot be stored.
    unstorable: object = None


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


class _DoubtError(Exception):
    """A call may count in a class. Only another run can tell."""


def attempt(replica: Replica, base: Base, calls: Sequence[Unsent]) -> tuple[list[Outcome], Change | None]:
    """Run calls in order. Return their outcomes, and the new state if it differs. Raise `RefusedError` otherwise."""
    try:
        for _ in range(_RUNS_MAX - 1 if base.data else 0):
            with contextlib.suppress(_DoubtError):
                return _attempt(replica, base, calls, is_last=False)
        return _attempt(replica, base, calls, is_last=True)
    except ConfigError as error:
        error.add_note(f"{replica.name!r} is unchanged.")
        raise RefusedError(error) from None


def _attempt(
    replica: Replica, base: Base, calls: Sequence[Unsent], *, is_last: bool
) -> tuple[list[Outcome], Change | None]:
    codec = replica.codec
    state = codec.checked(base.data) if base.data else base.unstorable
    is_exact = base.data and (len(base.data) <= _EXACT_BYTES_MAX or not base.is_stored)
    before = codec.saved(state, for_patches=True) if is_exact else base.data
    checked = codec.classes.copy()
    outcomes = [call.context.run(_run, replica, state, call.command, is_last=is_last) for call in calls]
    data = codec.saved(state, for_patches=True)
    if replica.checks_methods and not is_last and any(map(may_count, codec.classes - checked)):
        raise _DoubtError
    patch = b"" if data == before else _coterie.patch_between(base.data, data, PART)
    if patch == b"":
        return outcomes, None
    return outcomes, Change(data, codec.checked(data), patch if base.is_stored else None)


def _run(replica: Replica, state: object, command: bytes, *, is_last: bool) -> Outcome:
    call = replica.codec.loads(command, replica.kind)
    method = f"{replica.kind.__name__}.{call[0]}"
    attributes = class_attributes_of(replica.kind, replica.codec.classes) if replica.checks_methods else []
    outcome = replica.run(state, call)
    # Ctrl-C, or the `SystemExit` of a signal handler, may have stopped the method anywhere.
    if outcome.error is not None and not isinstance(outcome.error, Exception):
        raise RefusedError(outcome.error)
    if changed := [each for each in attributes if each.has_changed()]:
        # The classes of parts are never restored, because other threads may be creating instances of them.
        own = [each for each in changed if issubclass(replica.kind, each.owner)]
        if not is_last and all(each.name.startswith("_") for each in own):
            raise _DoubtError
        for each in own:
            each.restore()
        raise ConfigError(
            f"{method} changes the class attribute {changed[0].name!r}, which is not stored: keep it in the shared "
            "object, and set it in __init__. If it is only a cache, open the object with check_methods=False"
        )
    answer = replica.answer(state, call, outcome)
    if answer.error is not outcome.error:
        message = f"the result of {method} cannot be copied ({answer.error}): return plain data"
        raise ConfigError(message) from answer.error
    return answer
