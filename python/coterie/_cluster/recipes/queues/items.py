"""What a consumer keeps track of: its requests for items, and the items that it has taken. Nothing here waits."""

from __future__ import annotations

import enum
import logging
import os
import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import NamedTuple, Protocol

from coterie._cluster.client.arguments import whole_number
from coterie._cluster.recipes.local_copies import Uncopied
from coterie._cluster.recipes.queues.messages import (
    Consumed,
    Failed,
    Interrupted,
    TakenJob,
    TryEnd,
    TryOutcome,
)
from coterie._cluster.recipes.queues.new_items import checked_delay, due_after
from coterie._cluster.recipes.queues.reasons import described, storable
from coterie.exceptions import RequestError, StoppedError

_log = logging.getLogger("coterie.client")


class Claim(NamedTuple):
    """An item that a consumer has taken, and the revision in which it did. The two identify a try."""

    job: TakenJob
    revision: int

    @property
    def key(self) -> tuple[str, int]:
        """The id of the item, and the revision."""
        return self.job.id, self.revision

    def end(self, outcome: TryOutcome, tries: int) -> TryEnd:
        """Return the end of this try of an item that has so many in all."""
        return TryEnd(self.job.id, self.revision, self.job.number, tries, outcome)


class Retries:
    """How often a consumer tries an item, and how long the item waits in between."""

    def __init__(self, tries: int, delays: Iterable[float]) -> None:
        self.tries = min(whole_number("tries", tries, 1), 1 << 63)
        self._delays = [checked_delay("retry_delays", delay) for delay in delays] or [0.0]

    def delay_after(self, number: int) -> float:
        """Return the seconds between the try with this number and the next."""
        return self._delays[min(number, len(self._delays)) - 1]

    def failure(self, claim: Claim, reason: str, delay: float | timedelta | None = None) -> Failed:
        """Return the outcome of a try that has failed."""
        return Failed(
            storable(reason), due_after(self.delay_after(claim.job.number) if delay is None else delay)
        )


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
        #: The items, by `Claim.key`.
        self.items: dict[tuple[str, int], Claim] = {}
        # The thread or task that owns each item that is on its last try.
        self._last_tries: dict[tuple[str, int], object] = {}
        #: The items whose `done` or `give_back` call failed, each with the thread or task that made the call.
        self.unconfirmed = weakref.WeakKeyDictionary[TakenItem, object]()
        #: Whether the client is closing, and gives the items back although the program still works on them.
        self.are_withdrawn = False

    def add(self, claims: Iterable[Claim], owner: object) -> None:
        """Record that a thread or task has taken some items."""
        for claim in claims:
            job, revision = claim
            self.items[job.id, revision] = claim
            if job.number >= self._tries:
                self._last_tries[job.id, revision] = owner

    def remove(self, keys: Sequence[tuple[str, int]]) -> bool:
        """Forget some items, and return whether any was on its last try."""
        for key in keys:
            self.items.pop(key, None)
        last_tries = [self._last_tries.pop(key, None) for key in keys] if self._last_tries else []
        return any(owner is not None for owner in last_tries)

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

    def finish_later(self, claim: Claim, outcome: TryOutcome) -> bool: ...


class TakenItem(Uncopied):
    """The base class of `WorkItem` in both clients."""

    def __init__(self, queue: _Consumer, claim: Claim) -> None:
        self._queue = queue
        self._claim = claim
        self.value = claim.job.call
        self.tries = claim.job.number
        self._state = ItemState.TAKEN
        self._process = os.getpid()
        # How the failed call of an unconfirmed item would have ended its try.
        self._decision: TryOutcome = Consumed()

    def _is_pending(self) -> bool:
        """Return whether this process still has to finish the item or give it back."""
        return self._state is not ItemState.ENDED and self._process == os.getpid()

    def _check(self) -> None:
        if self._process != os.getpid():
            raise StoppedError(f"{self!r} belongs to the process that this one was forked from")
        if self._state is ItemState.ENDED:
            raise RequestError(f"{self!r} was already done or given back: get another item")

    def _ending(
        self, error: BaseException | None, is_shutdown: Callable[[BaseException], bool]
    ) -> TryOutcome:
        """Return how the end of a block ends the try."""
        if self._state is ItemState.UNCONFIRMED:
            return self._decision
        if error is None:
            return Consumed()
        if is_shutdown(error):
            return Interrupted()
        return self._queue.retries.failure(self._claim, described(error))

    def _end_later(self, outcome: TryOutcome) -> None:
        """Finish or give back the item in the background.

        Garbage collection may never do so, because a variable in the worker's loop may refer to this object forever.
        """
        if self._state is not ItemState.ENDED and self._queue.finish_later(self._claim, outcome):
            self._state = ItemState.ENDED

    def __del__(self) -> None:
        if not self._is_pending():
            return
        if self._state is ItemState.UNCONFIRMED:
            self._end_later(self._decision)
            return
        queue = self._queue
        if queue.finish_later(self._claim, queue.retries.failure(self._claim, "garbage collected")):
            problem = (
                "was neither done nor given back, so it goes back to the queue: use it in a with statement"
            )
            _log.warning("an item of %r %s", queue.name, problem)  # Python hides a `ResourceWarning`
            warnings.warn(f"{self!r} {problem}", ResourceWarning, stacklevel=2, source=self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.value!r}, tries={self.tries})"
