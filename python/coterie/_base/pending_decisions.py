"""The decisions of atomic commits that their participants still lack."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Hashable

from coterie._base.message_thread import MessageThread

# A program may drop the error that reports a decision, so the decision is kept here.
_pending: set[Decision] = set()


class Decision:
    """The message "commit" or "abort" for one participant."""

    def __init__(self, receiver: Hashable, word: str) -> None:
        self.receiver = receiver
        self.word = word
        self.is_delivered = False
        self.is_in_flight = False
        #: Held while the decision is repeated, so that it arrives only once.
        self.lock = threading.RLock()
        #: The thread of "prepare", which may own the participant's connection.
        self.thread: MessageThread | None = None
        self._owner: object = None

    def keep(self, owner: object) -> None:
        """Keep the decision for later commits while `owner` lives, whose id is in the receiver."""
        try:
            self._owner = weakref.ref(owner, lambda _: self.discard())
        except TypeError:
            self._owner = owner  # so that no other object gets its id
        _pending.add(self)
        if self.is_delivered:  # a late thread has just finished
            self.discard()

    def discard(self) -> None:
        """Stop keeping the decision, and end its thread."""
        _pending.discard(self)
        if thread := self.thread:
            self.thread = None
            thread.close()

    def deliver(self, send: Callable[[str], object]) -> None:
        """Send the decision in the current thread."""
        self.is_in_flight = True
        try:
            send(self.word)
            self.is_delivered = True
            self.discard()
        finally:
            self.is_in_flight = False

    def repeat(self, send: Callable[[str], object], timeout: float | None) -> None:
        """Send the decision again, in its own thread if it has one or if there is a timeout."""
        if self.thread is None and timeout is not None:
            self.thread = MessageThread(self.receiver, timeout)
        if (thread := self.thread) is None:
            self.deliver(send)
            return
        thread.timeout = timeout or thread.timeout
        try:
            thread.call(lambda: self.deliver(send))
        finally:
            if thread.is_late:
                self.thread = None
                thread.close()


def pending_for(receiver: Hashable) -> list[Decision]:
    """Return the decisions that a participant lacks."""
    return [decision for decision in _pending.copy() if decision.receiver == receiver]
