"""The thread that renews the locks of other backends."""

import queue
import threading

from coterie._base.system.clocks import now
from coterie._cluster.backends.renewals import Renewals
from support.waiting import TIMEOUT


class Hold:
    ttl = 3600
    renew_at = now() + 3600


def test_the_thread_stays_for_the_next_lock_if_the_first_is_released_before_it_begins():
    released = threading.Event()
    waits = queue.Queue()

    class Late(Renewals):
        def work(self):
            released.wait(TIMEOUT)
            waits.put(super().work())

    renewals, hold = Late(), Hold()
    renewals.add(hold)
    renewals.discard(hold)
    released.set()
    assert waits.get(timeout=TIMEOUT) is not None
