"""Local copies that go on following their keys in a forked child."""

from __future__ import annotations

import os
import threading

from coterie._cluster.client.asyncio_primitives import OPERATORS_WAIT, spawn
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_async import Context
from coterie._cluster.recipes.followers_async import Follower
from coterie._cluster.recipes.local_copies import View
from coterie.exceptions import CoterieError, StoppedError

#: The first use in a forked child waits this many seconds for the current keys. After that, it gets the parent's, until
#: the cluster answers.
RESUME_TIMEOUT = 1.0


class InheritedFollower(Follower):
    """Resumes at its first use in a forked child, if its client is one for threads that can connect from there."""

    def __init__(self, context: Context, prefix: bytes, view: View) -> None:
        super().__init__(context, prefix, view)
        self._pid = os.getpid()
        self._can_resume = OPERATORS_WAIT and origin_of(self.core) is not None
        self._resuming = threading.Lock()

    def is_inherited(self) -> bool:
        """Return whether this is a forked child, in which the copy has not resumed."""
        return self._pid != os.getpid()

    def check(self) -> None:
        if self.is_forked:
            with self._resuming:
                if self._can_resume and self.is_inherited():
                    self._resume()
        super().check()

    def stop(self, name: str) -> None:
        self._can_resume = False
        super().stop(name)

    def fail(self, failure: CoterieError) -> None:
        if self.is_inherited():
            # The threads that may have held these locks do not exist here.
            self._resuming = threading.Lock()
            vars(self).pop("event_delay", None)
        else:
            self._can_resume = False
        super().fail(failure)

    def _resume(self) -> None:
        is_current = threading.Event()

        async def follow() -> None:
            await self.follow_again()
            is_current.set()

        self._pid = os.getpid()
        self.failure = None
        try:
            spawn(follow, end=lambda: self.fail(StoppedError("the program is exiting")))
            is_current.wait(RESUME_TIMEOUT)
        finally:
            with self.changed:
                self.is_forked = False
                if self.failure is None:
                    self._view.resume()
