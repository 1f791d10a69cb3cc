"""Atomic commit across objects that the caller provides. The protocol runs in the Rust core."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeVar

from coterie._coterie import TextbookCommit
from coterie.exceptions import ConfigError, UnavailableError

# The answers that count as agreement.
AGREED = frozenset({"ready", "yes"})

_log = logging.getLogger("coterie.commit")
_T = TypeVar("_T")


def two_phase_commit(
    coordinator: Any, participants: Iterable[object], *, timeout: float | None = 30.0
) -> bool:
    """Run a two-phase commit: either all participants commit, or all abort.

    The coordinator sends "prepare" to each participant. If all participants agree, by answering "ready", "yes" or
    True, it sends "commit" to each. It sends "abort" instead if a participant gives any other answer, does not
    answer in time, or cannot be reached.

    Parameters
    ----------
    coordinator : object
        The object that talks to the participants, with the methods ``send(participant, word)`` and
        ``receive_all()``. The latter returns the answers to the last message, as a list in the order
        of `participants`, a mapping from participant to answer, or one answer for all. If there are more
        answers than participants, all of them must agree.
    participants : iterable
        Objects of any type.
    timeout : float or None, default 30
        Seconds that each ``send()`` and ``receive_all()`` may take before the transaction is aborted. They run
        in other threads, so that they cannot block the caller. With None they run in the caller's thread, for
        as long as they take.

    Returns
    -------
    bool
        Whether the transaction was committed.

    Raises
    ------
    UnavailableError
        The transaction is committed, but a participant could not be informed. It has promised to commit, so
        it must still be informed. All other participants were informed.

    Notes
    -----
    If a method raises an exception, that counts as a refusal, and the exception is logged as a warning.

    The decision is kept only in memory. If this process dies before it has informed all participants, those
    that are prepared stay blocked.

    Examples
    --------
    >>> import coterie
    >>> from coterie import textbook
    >>> rooms = [textbook.Participant(), textbook.Participant()]
    >>> coterie.two_phase_commit(textbook.Coordinator(), rooms)
    True
    >>> coterie.two_phase_commit(textbook.Coordinator(), [*rooms, textbook.Participant(agrees=False)])
    False
    >>> rooms[0].told
    ['prepare', 'commit', 'prepare', 'abort']
    """
    return _decide(coordinator, list(participants), timeout, three_phases=False)


def three_phase_commit(
    coordinator: Any, participants: Iterable[object], *, timeout: float | None = 30.0
) -> bool:
    """Run a three-phase commit: :func:`two_phase_commit` plus a phase that announces that all are ready.

    The coordinator sends "prepare", which participants answer with "ready"; then "query", which they answer
    with "yes"; then "commit". A refusal or a missing answer aborts the transaction.

    Parameters
    ----------
    coordinator : object
        See :func:`two_phase_commit`.
    participants : iterable
        Objects of any type.
    timeout : float or None, default 30
        Seconds that each ``send()`` and ``receive_all()`` may take.

    Returns
    -------
    bool
        Whether the transaction was committed.

    Raises
    ------
    UnavailableError
        The transaction is committed, but a participant could not be informed.

    Examples
    --------
    >>> import coterie
    >>> from coterie import textbook
    >>> rooms = [textbook.Participant(), textbook.Participant()]
    >>> coterie.three_phase_commit(textbook.Coordinator(), rooms)
    True
    >>> rooms[0].told
    ['prepare', 'query', 'commit']
    """
    return _decide(coordinator, list(participants), timeout, three_phases=True)


def _decide(
    coordinator: Any, participants: Sequence[object], timeout: float | None, *, three_phases: bool
) -> bool:
    # `not timeout > 0` also rejects NaN, unlike `timeout <= 0`.
    if timeout is not None and not timeout > 0:
        raise ConfigError(f"timeout is {timeout!r}; it must be a positive number of seconds, or None")
    if not participants:
        return True
    # A `textbook.Coordinator` has one list of answers, and a lock for it.
    has_lock = hasattr(type(coordinator), "_transaction_lock")
    with coordinator._transaction_lock if has_lock else contextlib.nullcontext():  # noqa: SLF001 - it is for this function
        return _run(coordinator, participants, timeout, three_phases=three_phases)


def _run(
    coordinator: Any, participants: Sequence[object], timeout: float | None, *, three_phases: bool
) -> bool:
    core = TextbookCommit(len(participants), three_phases)
    messages = core.begin()
    while core.outcome() is None:
        unreachable = _send(coordinator, participants, messages, timeout)
        answers = [] if unreachable else _answers(coordinator, participants, timeout)
        # All answers are read first, because a refusal may come after the last answer that is needed.
        if len(answers) < len(participants) or not all(map(_agrees, answers)):
            messages = core.abort()
            continue
        for position in range(len(participants)):
            messages = core.agree(position)
    uninformed = _send(coordinator, participants, messages, timeout)
    committed = core.outcome() is True
    # A lost abort message is only logged. The result is still correct, because no participant has committed.
    if committed and uninformed:
        names = ", ".join(repr(participants[position]) for position in uninformed)
        raise UnavailableError(
            f"the transaction is committed, but these participants could not be informed: {names}"
        ) from uninformed[min(uninformed)]
    return committed


def _send(
    coordinator: Any, participants: Sequence[object], messages: list[tuple[int, str]], timeout: float | None
) -> dict[int, Exception]:
    """Send all messages, even after errors. Return the exceptions, keyed by participant index."""
    failed: dict[int, Exception] = {}
    for position, message in messages:
        participant = participants[position]
        try:
            _in_time(partial(coordinator.send, participant, message), timeout)
        except Exception as error:  # noqa: BLE001 - after any error, the message may be lost
            _warn(f"{participant!r} has not received {message!r}", error)
            failed[position] = error
    return failed


def _answers(coordinator: Any, participants: Sequence[object], timeout: float | None) -> list[object]:
    """Return all answers, also surplus ones. A missing answer is None, or makes the list too short."""
    try:
        answers = _listed(_in_time(coordinator.receive_all, timeout), participants)
    except Exception as error:  # noqa: BLE001 - any error counts as a missing answer
        _warn("the coordinator has not received all answers", error)
        return []
    if len(answers) > len(participants):
        _log.warning(
            "receive_all returned %d answers of %d participants, and all must agree; "
            "it should return only the answers to the last message",
            len(answers),
            len(participants),
        )
    return answers


def _listed(received: Any, participants: Sequence[object]) -> list[object]:
    # A single answer applies to all participants. Handle strings here, or `list` would split them into letters.
    if received is None or isinstance(received, str | bool):
        return [received] * len(participants)
    if isinstance(received, Mapping):
        asked = set(participants)
        surplus = [answer for participant, answer in received.items() if participant not in asked]
        return [*map(received.get, participants), *surplus]
    return list(received)


def _warn(message: str, error: Exception) -> None:
    """Log an exception that counts as a refusal, because it may be a bug in the caller's classes."""
    _log.warning("%s: %r", message, error, exc_info=None if isinstance(error, TimeoutError) else error)


def _in_time(call: Callable[[], _T], timeout: float | None) -> _T:
    """Return the result of `call`. Raise its exception, or a `TimeoutError` if it takes too long."""
    if timeout is None:
        return call()
    done: Future[_T] = Future()

    def run() -> None:
        try:
            done.set_result(call())
        except BaseException as error:  # noqa: BLE001 - the caller raises it again
            done.set_exception(error)

    # A thread that is still busy must not keep the program from ending.
    threading.Thread(target=run, name="coterie-commit", daemon=True).start()
    try:
        return done.result(timeout)
    except TimeoutError:
        # The `TimeoutError` may come from the call itself rather than from the wait.
        if done.done():
            raise
        raise TimeoutError(f"there was no answer within {timeout} seconds") from None


def _agrees(answer: object) -> bool:
    # Any other true value, such as an error message or "no", must not count as agreement.
    return answer is True or (isinstance(answer, str) and answer.strip().casefold() in AGREED)
