"""Atomic commit across objects that the caller provides. The protocol runs in the Rust core."""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

from coterie._base.durations import in_seconds
from coterie._base.message_thread import MessageThread, wait_for_late_threads
from coterie._coterie import TextbookCommit
from coterie.exceptions import ConfigError, UndeliveredDecisionError

# The answers that count as agreement.
AGREED = frozenset({"ready", "yes"})

_log = logging.getLogger("coterie.commit")


def two_phase_commit(
    coordinator: Any, participants: Iterable[object], *, timeout: float | timedelta | None = None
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
    timeout : float or timedelta, optional
        Seconds that each ``send()`` and ``receive_all()`` may take. Each participant then gets its messages in a
        thread of its own, which cannot use the caller's `sqlite3` or thread-local connections. By default
        they run in the caller's thread, for as long as they take.

    Returns
    -------
    bool
        Whether the transaction was committed.

    Raises
    ------
    UndeliveredDecisionError
        Sending the decision to a participant failed; all others have it. Call the error's ``resend()`` before that
        participant's next transaction. A failed "abort" is only logged if it had already refused or failed.

    Notes
    -----
    An exception before the decision counts as a refusal, and is logged as a warning.

    A participant that is late gets "abort" after it has answered. The program's exit waits up to five seconds for
    that. The participant's next commit waits for one more `timeout`, then sends "abort" itself and goes on.
    Messages name no transaction, so one that arrives even later can disturb another commit. A name stands for
    the same participant only with the same coordinator.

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
    return _decide(coordinator, list(participants), in_seconds(timeout), three_phases=False)


def three_phase_commit(
    coordinator: Any, participants: Iterable[object], *, timeout: float | timedelta | None = None
) -> bool:
    """Run a three-phase commit: :func:`two_phase_commit` plus a phase that announces that all are ready.

    The coordinator sends "prepare", which participants answer with "ready"; then "query", which they answer
    with "yes"; then "commit". A refusal or a missing answer aborts the transaction. Participants never decide
    without their coordinator, as they do in the full protocol.

    Parameters
    ----------
    coordinator : object
        See :func:`two_phase_commit`.
    participants : iterable
        Objects of any type.
    timeout : float or timedelta, optional
        Seconds that each ``send()`` and ``receive_all()`` may take.

    Returns
    -------
    bool
        Whether the transaction was committed.

    Raises
    ------
    UndeliveredDecisionError
        Sending the decision to a participant failed.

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
    return _decide(coordinator, list(participants), in_seconds(timeout), three_phases=True)


def _decide(
    coordinator: Any, participants: Sequence[object], timeout: float | None, *, three_phases: bool
) -> bool:
    # `not timeout > 0` also rejects NaN, unlike `timeout <= 0`.
    if timeout is not None and not timeout > 0:
        raise ConfigError(f"timeout is {timeout!r}; it must be a positive number of seconds, or None")
    if not participants:
        return True
    messenger = _Messenger(coordinator, participants, timeout)
    with messenger.turn():
        messenger.finish_earlier_commits()
        core = TextbookCommit(len(participants), three_phases)
        messages = core.begin()
        refused: set[int] = set()
        while (committed := core.outcome()) is None:
            refused = messenger.ask(messages)
            if refused:
                messages = core.abort()
                continue
            for position in range(len(participants)):
                messages = core.agree(position)
        messenger.announce(messages, committed, refused)
    return committed


class _Messenger:
    """Calls the coordinator's methods for one commit, within the timeout."""

    def __init__(self, coordinator: Any, participants: Sequence[object], timeout: float | None) -> None:
        self._coordinator = coordinator
        self._participants = participants
        self._timeout = timeout
        self._threads: dict[Hashable, MessageThread] = {}
        self._undelivered: dict[int, Exception] = {}
        self._delivered: set[int] = set()

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Use the coordinator, and then end the threads that are no longer needed."""
        # A `textbook.Coordinator` has one list of answers, so it serves one transaction at a time.
        take_turn = getattr(type(self._coordinator), "_transaction_turn", None)
        with take_turn(self._coordinator, self._participants) if take_turn else contextlib.nullcontext():
            try:
                yield
            finally:
                # A decision is resent in the thread of "prepare", which may own the participant's connection.
                needed = set(map(self._receiver, self._undelivered))
                for receiver, thread in list(self._threads.items()):
                    if receiver in needed and not thread.is_late:
                        weakref.finalize(self, thread.close)
                    else:
                        self._threads.pop(receiver).close()

    def finish_earlier_commits(self) -> None:
        """Keep this commit from including the work of an aborted one, whose "prepare" never returned."""
        for position in range(len(self._participants)):
            if wait_for_late_threads(self._receiver(position), self._timeout):
                self._send([(position, "abort")])

    def ask(self, messages: list[tuple[int, str]]) -> set[int]:
        """Send a question, and return the positions that do not agree. -1 stands for answers that are missing."""
        if failed := self._send(messages):
            return set(failed)
        answers = self._answers()
        refused = {position for position, answer in enumerate(answers) if not _agrees(answer)}
        for position in refused:
            _log.info("answer %d to %r is a refusal: %r", position + 1, messages[0][1], answers[position])
        return refused | {-1} if len(answers) < len(self._participants) else refused

    def announce(self, messages: list[tuple[int, str]], committed: bool, refused: Iterable[int] = ()) -> None:
        """Send the decision, and raise if a participant may still be waiting for it."""
        self._undelivered = self._send(messages)
        for position in refused:
            self._undelivered.pop(position, None)
        if self._undelivered:
            uninformed = [self._participants[position] for position in self._undelivered]
            raise UndeliveredDecisionError(
                f"the transaction is {'committed' if committed else 'aborted'}, but sending that decision to "
                f"{', '.join(map(repr, uninformed))} failed; call resend() on this error before the next transaction",
                committed=committed,
                participants=uninformed,
                resend=partial(self._resend, committed),
            ) from next(iter(self._undelivered.values()))

    def _resend(self, committed: bool) -> None:
        with self.turn():
            # A decision that was only slow must not arrive twice.
            for position in self._undelivered:
                wait_for_late_threads(self._receiver(position), self._timeout)
            word = "commit" if committed else "abort"
            self.announce([(p, word) for p in self._undelivered if p not in self._delivered], committed)

    def _receiver(self, position: int) -> Hashable:
        participant = self._participants[position]
        return (id(self._coordinator), participant) if isinstance(participant, str | int) else id(participant)

    def _send(self, messages: list[tuple[int, str]]) -> dict[int, Exception]:
        """Send all messages, even after errors. Return the exceptions, keyed by position."""
        failed: dict[int, Exception] = {}
        for position, word in messages:
            receiver = self._receiver(position)
            thread = self._threads.get(receiver)
            if word == "abort" and thread and thread.is_busy:
                thread.owes_abort = True
                thread.submit(partial(self._abort_late, position))
                continue
            try:
                self._call(receiver, partial(self._deliver, position, word))
            except Exception as error:  # noqa: BLE001 - the others must still get the message
                self._warn(position, word, error)
                failed[position] = error
        return failed

    def _deliver(self, position: int, word: str) -> None:
        self._delivered.discard(position)
        self._coordinator.send(self._participants[position], word)
        self._delivered.add(position)

    def _answers(self) -> list[object]:
        """Return all answers, also surplus ones. A missing answer is None, or makes the list too short."""
        try:
            answers = _listed(self._call(self, self._coordinator.receive_all), self._participants)
        except Exception as error:  # noqa: BLE001 - any error counts as a missing answer
            _log.warning("receive_all failed, which counts as a refusal: %r", error, exc_info=error)
            return []
        if len(answers) > len(self._participants):
            _log.warning(
                "receive_all returned %d answers of %d participants, and all must agree; "
                "it should return only the answers to the last message",
                len(answers),
                len(self._participants),
            )
        return answers

    def _call(self, receiver: Hashable, call: Callable[[], Any]) -> Any:
        if self._timeout is None:
            return call()
        if receiver not in self._threads:
            self._threads[receiver] = MessageThread(receiver, self._timeout)
        return self._threads[receiver].call(call)

    def _abort_late(self, position: int) -> None:
        try:
            self._deliver(position, "abort")
        except Exception as error:  # noqa: BLE001 - no caller waits for it
            self._warn(position, "abort", error)

    def _warn(self, position: int, word: str, error: Exception) -> None:
        """Log an exception with its traceback, because it may be a bug in the caller's classes."""
        effect = "failed" if word in {"commit", "abort"} else "raised, which counts as a refusal"
        traceback = None if isinstance(error, TimeoutError) else error
        _log.warning("%r to %r %s: %r", word, self._participants[position], effect, error, exc_info=traceback)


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
    if getattr(answer, "shape", None) == () and hasattr(answer, "item"):
        answer = answer.item()  # a comparison in NumPy gives no `bool`
    # Any other true value, such as an error message or "no", must not count as agreement.
    return answer is True or (isinstance(answer, str) and answer.strip().casefold() in AGREED)
