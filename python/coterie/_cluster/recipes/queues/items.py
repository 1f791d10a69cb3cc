"""What a consumer keeps track of: its requests for items, and the items that it has taken. Nothing here waits."""

from __future__ import annotations

import enum
import logging
import os
import warnings
import weakref
from collections.abc import Callable
from typing import Protocol

from coterie._cluster.recipes.copies import Uncopied
from coterie._cluster.recipes.queues.backlog import ItemEnd, Retries, Return, StoredItem, described
from coterie.exceptions import RequestError, StoppedError

_log = logging.getLogger("coterie.client")


class Requests:
    """A consumer's requests for items, each represented by a unique object."""

    def __init__(self) -> None:
        #: The requests that wait for their response.
        self.open = set[object]()
        #: The requests that got no response, but may have taken an item.
        self.lost = set[object]()


class ItemsInProgress:
    """The items that a consumer has taken, and has neither finished nor given back."""

    def __init__(self, tries: int) -> None:
        self._tries = tries
        #: The items, by key and revision.
        self.items: dict[tuple[bytes, int], StoredItem] = {}
        # The thread or task that owns each item that is on its last try.
        self._last_tries: dict[tuple[bytes, int], object] = {}
        #: The items whose `done` or `give_back` call failed, each with the thread or task that made the call.
        self.unconfirmed = weakref.WeakKeyDictionary[TakenItem, object]()
        #: Whether the client is closing, and gives the items back although the program still works on them.
        self.are_withdrawn = False

    def add(self, item: StoredItem, owner: object) -> None:
        """Record that a thread or task has taken an item."""
        self.items[item.key, item.revision] = item
        if item.tries >= self._tries:
            self._last_tries[item.key, item.revision] = owner

    def remove(self, item: StoredItem) -> bool:
        """Forget an item, and return whether it was on its last try."""
        self.items.pop((item.key, item.revision), None)
        return self._last_tries.pop((item.key, item.revision), None) is not None

    def has_last_try(self, owner: object) -> bool:
        """Return whether a thread or task holds an item that is on its last try."""
        return owner in [*self._last_tries.values()]

    def retry_unconfirmed(self, owner: object) -> None:
        """Repeat the failed `done` and `give_back` calls of a thread or task in the background."""
        # `keyrefs` makes a copy, because other threads may add items.
        for reference in self.unconfirmed.keyrefs():
            if (item := reference()) is not None and self.unconfirmed.get(item) == owner:
                del self.unconfirmed[item]
                item._end_later(item._decision)  # noqa: SLF001 - hidden from users


class ItemState(enum.Enum):
    """How far the program has got with an item that it has taken."""

    #: The program works on the item.
    TAKEN = enum.auto()
    #: The program has called `done` or `give_back`, but the call failed, and has to be repeated.
    UNCONFIRMED = enum.auto()
    #: The item is done, given back or lost, or a background request will end it.
    ENDED = enum.auto()


class _Consumer(Protocol):
    name: str
    retries: Retries

    def finish_later(self, item: StoredItem, returned: ItemEnd) -> bool: ...


class TakenItem(Uncopied):
    """The base class of `WorkItem` in both clients."""

    def __init__(self, queue: _Consumer, stored: StoredItem) -> None:
        self._queue = queue
        self._stored = stored
        self.value = stored.value
        self.tries = stored.tries
        self._state = ItemState.TAKEN
        self._process = os.getpid()
        # How the failed call of an unconfirmed item would have given it back; None if that call was `done`.
        self._decision: ItemEnd = None

    def _is_pending(self) -> bool:
        """Return whether this process still has to finish the item or give it back."""
        return self._state is not ItemState.ENDED and self._process == os.getpid()

    def _check(self) -> None:
        if self._process != os.getpid():
            raise StoppedError(f"{self!r} belongs to the process that this one was forked from")
        if self._state is ItemState.ENDED:
            raise RequestError(f"{self!r} was already done or given back: get another item")

    def _ending(self, error: BaseException | None, is_shutdown: Callable[[BaseException], bool]) -> ItemEnd:
        """Return how the end of a block gives the item back; None if the item is done."""
        if self._state is ItemState.UNCONFIRMED:
            return self._decision
        if error is None:
            return None
        if is_shutdown(error):
            return Return(self._stored.untried())
        return self._queue.retries.after_failure(self._stored, described(error))

    def _end_later(self, returned: ItemEnd) -> None:
        """Finish or give back the item in the background.

        Garbage collection may never do so, because a variable in the worker's loop may refer to this object forever.
        """
        if self._state is not ItemState.ENDED and self._queue.finish_later(self._stored, returned):
            self._state = ItemState.ENDED

    def __del__(self) -> None:
        if not self._is_pending():
            return
        if self._state is ItemState.UNCONFIRMED:
            self._end_later(self._decision)
            return
        queue = self._queue
        stored = self._stored
        if queue.finish_later(stored, queue.retries.after_failure(stored, "garbage collected")):
            problem = (
                "was neither done nor given back, so it goes back to the queue: use it in a with statement"
            )
            _log.warning("an item of %r %s", queue.name, problem)  # Python hides a `ResourceWarning`
            warnings.warn(f"{self!r} {problem}", ResourceWarning, stacklevel=2, source=self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.value!r}, tries={self.tries})"


def stored_item_of(item: TakenItem) -> StoredItem:
    """Return an item as it is in the cluster."""
    return item._stored  # noqa: SLF001 - the package's accessor for this private attribute


def return_later(item: TakenItem) -> None:
    """Give an item back in the background without using up a try, unless it has ended."""
    item._end_later(Return(stored_item_of(item).untried()))  # noqa: SLF001 - hidden from users


def mark_ended(item: TakenItem) -> None:
    """Record that an item was removed from its queue without a call of its methods."""
    item._state = ItemState.ENDED  # noqa: SLF001 - hidden from users


def count_as_try(item: TakenItem, number: int) -> None:
    """Let an item continue an earlier try, instead of being a new one."""
    item.tries = number
    item._stored = stored_item_of(item)._replace(tries=number)  # noqa: SLF001 - hidden from users
