"""Atomic commit across objects that the caller provides. The protocol runs in the Rust core."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from coterie._base.message_thread import MessageThread, late_threads
from coterie._coterie import TextbookCommit
from coterie.exceptions import ConfigError, UnavailableError

# The answers that count as agreement.
AGREED = frozenset({"ready", "yes"})

_log = logging.getLogger("coterie.commit")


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
        Seconds that each ``send()`` and ``receive_all()`` may take before the transaction is aborted. Each
        participant gets its messages in order, in a thread of its own. With None they run in the caller's
        thread, for as long as they take. A plain `sqlite3` connection needs that, as does work that the
        caller has begun on a connection of its own thread, such as Django's.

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

    A participant that is late gets "abort" after it has answered, which may be after this function has returned.
    Its messages of later commits wait for that, and so does the program's exit, for up to five seconds. A
    name stands for the same participant only with the same coordinator.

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
    # A `textbook.Coordinator` has one list of answers, so it serves one transaction at a time.
    takes_turns = hasattr(type(coordinator), "_transaction_turn")
    with (
        coordinator._transaction_turn() if takes_turns else contextlib.nullcontext(),  # noqa: SLF001 - it is for this function
        contextlib.closing(_Messenger(coordinator, participants, timeout)) as messenger,
    ):
        return _run(messenger, participants, three_phases=three_phases)


def _run(messenger: _Messenger, participants: Sequence[object], *, three_phases: bool) -> bool:
    core = TextbookCommit(len(participants), three_phases)
    messages = core.begin()
    while core.outcome() is None:
        unreachable = messenger.send(messages)
        answers = [] if unreachable else messenger.answers()
        # All answers are read first, because a refusal may come after the last answer that is needed.
        if len(answers) < len(participants) or not all(map(_agrees, answers)):
            messages = core.abort()
            continue
        for position in range(len(participants)):
            messages = core.agree(position)
    uninformed = messenger.send(messages)
    committed = core.outcome() is True
    # A lost abort message is only logged. The result is still correct, because no participant has committed.
    if committed and uninformed:
        names = ", ".join(repr(participants[position]) for position in uninformed)
        raise UnavailableError(
            f"the transaction is committed, but these participants could not be informed: {names}"
        ) from uninformed[min(uninformed)]
    return committed


class _Messenger:
    """Calls the coordinator's methods for one commit, within the timeout."""

    def __init__(self, coordinator: Any, participants: Sequence[object], timeout: float | None) -> None:
        self._coordinator = coordinator
        self._participants = participants
        self._timeout = timeout
        self._threads: dict[Hashable, MessageThread] = {}
        self._called: set[Hashable] = set()

    def send(self, messages: list[tuple[int, str]]) -> dict[int, Exception]:
        """Send all messages, even after errors. Return the exceptions, keyed by participant index."""
        failed: dict[int, Exception] = {}
        for position, message in messages:
            participant = self._participants[position]
            is_name = isinstance(participant, str | int)
            receiver = (id(self._coordinator), participant) if is_name else id(participant)
            thread = self._threads.get(receiver)
            if message == "abort" and thread and thread.is_busy:
                thread.submit(partial(self._abort_late, participant))
                continue
            try:
                self._call(receiver, partial(self._coordinator.send, participant, message))
            except Exception as error:  # noqa: BLE001 - after any error, the message may be lost
                self._warn(f"{participant!r} has not received {message!r}", error)
                failed[position] = error
        return failed

    def answers(self) -> list[object]:
        """Return all answers, also surplus ones. A missing answer is None, or makes the list too short."""
        try:
            answers = _listed(self._call(self, self._coordinator.receive_all), self._participants)
        except Exception as error:  # noqa: BLE001 - any error counts as a missing answer
            self._warn("the coordinator has not received all answers", error)
            return []
        if len(answers) > len(self._participants):
            _log.warning(
                "receive_all returned %d answers of %d participants, and all must agree; "
                "it should return only the answers to the last message",
                len(answers),
                len(self._participants),
            )
        return answers

    def close(self) -> None:
        for thread in self._threads.values():
            thread.close()

    def _call(self, receiver: Hashable, call: Callable[[], Any]) -> Any:
        if self._timeout is None:
            # A thread that has become late since the first call may be waiting for this commit.
            if receiver not in self._called:
                self._called.add(receiver)
                for thread in late_threads(receiver):
                    thread.join()
            return call()
        if receiver not in self._threads:
            self._threads[receiver] = MessageThread(receiver)
        return self._threads[receiver].call(call, self._timeout)

    def _abort_late(self, participant: object) -> None:
        try:
            self._coordinator.send(participant, "abort")
        except Exception as error:  # noqa: BLE001 - no caller waits for it
            self._warn(f"{participant!r} has not received 'abort'", error)

    def _warn(self, message: str, error: Exception) -> None:
        """Log an exception that counts as a refusal, because it may be a bug in the caller's classes."""
        if isinstance(error, TimeoutError):
            _log.warning("%s: %r", message, error)
            return
        remedy = "; if it needs the caller's thread, as a sqlite3 connection does, pass timeout=None"
        _log.warning("%s: %r%s", message, error, "" if self._timeout is None else remedy, exc_info=error)


def _listed(received: Any, participants: Sequence[object]) -> list[object]:
    # A single answer applies to all participants. Handle strings here, or `list` would split them into letters.
    if received is None or isinstance(received, str | bool):
        return [received] * len(participants)
    if isinstance(received, Mapping):
        asked = set(participants)
        surplus = [answer for participant, answer in received.items() if participant not in asked]
        return [*map(received.get, participants), *surplus]
    return list(received)


def _agrees(answer: object) -> bool:
    # Any other true value, such as an error message or "no", must not count as agreement.
    return answer is True or (isinstance(answer, str) and answer.strip().casefold() in AGREED)
