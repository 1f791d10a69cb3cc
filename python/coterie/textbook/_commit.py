"""The coordinator and the participants of an atomic commit, for teaching."""

from __future__ import annotations

import contextlib
import inspect
import threading
from collections.abc import Iterable, Iterator
from typing import Any

from coterie._base.message_thread import is_late, lateness_lock
from coterie.exceptions import ConfigError
from coterie.sim import Player
from coterie.textbook._by_hand import Exchange, commit_player, noted
from coterie.textbook._playing import Playable

__all__ = ["Coordinator", "Participant"]


class Coordinator(Playable):
    """Passes the messages of :func:`coterie.two_phase_commit` and :func:`coterie.three_phase_commit`.

    It serves one transaction at a time, so threads that share it take turns.

    Examples
    --------
    >>> from coterie import textbook
    >>> coordinator = textbook.Coordinator()
    >>> coordinator.send(textbook.Participant(), "prepare")
    >>> coordinator.receive_all()
    ['ready']
    """

    _exchanges: tuple[Exchange, ...] = ()

    def __init__(self) -> None:
        self._word = ""
        self._answers: list[Any] = []

    @contextlib.contextmanager
    def _transaction_turn(self, participants: Iterable[object]) -> Iterator[None]:
        """Serve one call of a commit function, so that the answers of two transactions never mix."""
        if type(self).send is Coordinator.send:
            for participant in participants:
                _check_methods(participant)
                if inspect.iscoroutinefunction(getattr(participant, "receive", None)):
                    raise ConfigError(
                        f"{type(participant).__name__}.receive would never be awaited: "
                        "define it without `async`, and run its coroutines with asyncio.run"
                    )
        with vars(self).setdefault("_own_transaction_lock", threading.RLock()):
            self._word = ""  # the next message begins a new list of answers
            yield

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_own_transaction_lock"}

    def send(self, participant: Any, word: str) -> None:
        """Send a message to a participant, and keep the answer for `receive_all`."""
        # Get the list before calling `receive`, so that a late answer is not added to the list for a later message.
        with lateness_lock:
            answers = [] if is_late() else self._answers_to(word)
        answer = participant.receive(word)
        answers.append(answer)
        self._exchanges = noted(self._exchanges, participant, word, answer)

    def _answers_to(self, word: str) -> list[Any]:
        if word != self._word:
            self._word = word
            self._answers = []
        return self._answers

    def receive_all(self) -> list[Any]:
        """Return the answers to the last message that was sent."""
        with lateness_lock:
            if is_late():
                return []
            answers = self._answers
            self._answers = []
        return answers

    def play(self) -> Player:
        """Animate the last messages and their answers. A notebook displays the coordinator this way."""
        return commit_player(self._exchanges)

    def __repr__(self) -> str:
        return f"{type(self).__name__}(last_message={self._word or None!r}, answers={self._answers!r})"


class Participant:
    """A participant in an atomic commit, which agrees to every transaction or to none.

    Parameters
    ----------
    agrees : bool, default True
        Whether the participant agrees.

    Attributes
    ----------
    told : list of str
        Copies of the messages that the participant has received, in order.
    committed : bool or None
        Whether the last transaction was committed; None before the first decision.

    Examples
    --------
    >>> from coterie import textbook
    >>> participant = textbook.Participant()
    >>> participant.receive("prepare"), participant.receive("query"), participant.receive("commit")
    ('ready', 'yes', None)
    >>> participant.committed
    True
    """

    def __init__(self, *, agrees: bool = True) -> None:
        _check_methods(self)
        self.agrees = agrees
        self.told: list[str] = []
        self.committed: bool | None = None

    def receive(self, word: str) -> str | None:
        """Receive a message, and return the answer. Override this method to refuse, or to act on the decision."""
        self.told.append(word)
        if word in {"commit", "abort"}:
            self.committed = word == "commit"
            return None
        if not self.agrees:
            return "no"
        return "yes" if word == "query" else "ready"

    def __repr__(self) -> str:
        return f"{type(self).__name__}(agrees={self.agrees!r}, committed={self.committed!r})"


def _check_methods(participant: object) -> None:
    """Refuse a participant with a method such as `commit`, but without a `receive` that could call it."""
    receive = getattr(participant, "receive", Participant.receive)
    if getattr(receive, "__func__", receive) is not Participant.receive:
        return
    for word in ("prepare", "query", "commit", "abort"):
        if callable(getattr(type(participant), word, None)):
            raise ConfigError(
                f"{type(participant).__name__}.{word} would never be called, because every message goes to `receive`: "
                "override receive(self, word), and call it from there"
            )
