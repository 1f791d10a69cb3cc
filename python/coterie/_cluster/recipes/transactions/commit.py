"""Atomic commit across objects that the caller provides. The protocol runs in the Rust core."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

from coterie._base.durations import in_seconds
from coterie._base.message_thread import MessageThread, wait_for_late_threads
from coterie._base.pending_decisions import Decision, pending_for
from coterie._coterie import TextbookCommit
from coterie.exceptions import ConfigError, UnavailableError, UndeliveredDecisionError

# The answers that count as agreement.
AGREED = frozenset({"ready", "yes"})
# Participants of these types are names, which only their coordinator can resolve.
_NAMES = (str, int)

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
        Sending the decision to a participant failed; all others have it. The error's ``resend()`` sends it again, and
        so does that participant's next transaction, before it begins. A failed "abort" is only logged if the
        participant had already refused or failed.
    UnavailableError
        This transaction has not begun, because an earlier "commit" still cannot be delivered. If an earlier "abort"
        cannot, this transaction aborts, too.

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
    UnavailableError
        This transaction has not begun, because an earlier "commit" still cannot be delivered.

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
        refused = messenger.finish_earlier_commits()
        core = TextbookCommit(len(participants), three_phases)
        messages = core.begin()
        if refused:
            messages = core.abort()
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
        self._question = ""
        self._decisions: dict[int, Decision] = {}

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Use the coordinator, and then end the threads that are no longer needed."""
        # A `textbook.Coordinator` has one list of answers, so it serves one transaction at a time.
        take_turn = getattr(type(self._coordinator), "_transaction_turn", None)
        with take_turn(self._coordinator, self._participants) if take_turn else contextlib.nullcontext():
            try:
                yield
            finally:
                while self._threads:
                    self._threads.popitem()[1].close()

    def finish_earlier_commits(self) -> set[int]:
        """Deliver the decisions that participants lack, because they would apply this commit's to their earlier work.

        Return the positions of those that still lack an "abort".
        """
        unfinished: set[int] = set()
        for position, participant in enumerate(self._participants):
            if wait_for_late_threads(self._receiver(position), self._timeout):
                unfinished.update(self._send([(position, "abort")]))
            for decision in pending_for(self._receiver(position)):
                is_commit = decision.word == "commit"
                # A "commit" that is only slow must not arrive twice.
                is_slow = is_commit and decision.is_in_flight
                error = None if is_slow else self._repeat(position, decision)
                if decision.is_delivered:
                    continue
                if is_commit:
                    raise UnavailableError(
                        f'the transaction has not begun, because {participant!r} still lacks the "commit" of an '
                        "earlier one; try again when it can be reached"
                    ) from error
                unfinished.add(position)
                self._decisions[position] = decision  # one "abort" ends both transactions
        return unfinished

    def ask(self, messages: list[tuple[int, str]]) -> set[int]:
        """Send a question, and return the positions that do not agree. -1 stands for answers that are missing."""
        self._question = messages[0][1]
        if failed := self._send(messages):
            return set(failed)
        answers = self._answers()
        refused = {position for position, answer in enumerate(answers) if not _agrees(answer)}
        for position in refused:
            _log.info("answer %d to %r is a refusal: %r", position + 1, self._question, answers[position])
        return refused | {-1} if len(answers) < len(self._participants) else refused

    def announce(self, messages: list[tuple[int, str]], committed: bool, refused: set[int]) -> None:
        """Send the decision, and raise if a participant may still be waiting for it."""
        for position, word in messages:
            self._decisions.setdefault(position, Decision(self._receiver(position), word))
        try:
            failed = self._send(messages)
        except BaseException:  # Ctrl-C
            for position in self._decisions:
                self._keep(position)
            raise
        for position, error in failed.items():
            # One that has refused "prepare" may well raise at "abort", because it has nothing to undo.
            if position not in refused or self._question == "query" or isinstance(error, OSError):
                self._keep(position)
        self._report(
            {position: error for position, error in failed.items() if position not in refused}, committed
        )

    def _keep(self, position: int) -> None:
        """Leave a decision for `resend`, or for the participant's next commit."""
        decision = self._decisions[position]
        thread = self._threads.get(decision.receiver)
        if thread and not thread.is_late and decision.thread is None:
            decision.thread = self._threads.pop(decision.receiver)
        participant = self._participants[position]
        decision.keep(self._coordinator if isinstance(participant, _NAMES) else participant)

    def _report(self, failed: dict[int, Exception], committed: bool) -> None:
        if failed:
            uninformed = [self._participants[position] for position in failed]
            raise UndeliveredDecisionError(
                f"the transaction is {'committed' if committed else 'aborted'}, but sending that decision to "
                f"{', '.join(map(repr, uninformed))} failed; call resend() on this error",
                committed=committed,
                participants=uninformed,
                resend=partial(self._resend, list(failed), committed),
            ) from next(iter(failed.values()))

    def _resend(self, positions: list[int], committed: bool) -> None:
        with self.turn():
            errors = {position: self._repeat(position, self._decisions[position]) for position in positions}
        self._report({position: error for position, error in errors.items() if error is not None}, committed)

    def _repeat(self, position: int, decision: Decision) -> Exception | None:
        """Send a decision again unless it has arrived. Return the exception if that fails."""
        with decision.lock:
            if not decision.is_delivered:
                wait_for_late_threads(decision.receiver, self._timeout)  # it may only be slow
            try:
                if not decision.is_delivered:
                    decision.repeat(
                        partial(self._coordinator.send, self._participants[position]), self._timeout
                    )
            except Exception as error:  # noqa: BLE001 - the others must still get the message
                self._warn(position, decision.word, error)
                return error
        return None

    def _receiver(self, position: int) -> Hashable:
        participant = self._participants[position]
        return (id(self._coordinator), participant) if isinstance(participant, _NAMES) else id(participant)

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
        send = partial(self._coordinator.send, self._participants[position])
        decision = self._decisions.get(position)
        if decision and decision.word == word:
            decision.deliver(send)
        else:
            send(word)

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
            if position in self._decisions:
                self._keep(position)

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
