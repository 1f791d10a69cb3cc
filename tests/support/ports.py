"""Ports for the servers of tests, which no concurrent test takes while a server starts or is down."""

from __future__ import annotations

import atexit
from collections import deque
from contextlib import ExitStack

from coterie._base import ports

_reservations = deque()


def free_ports(count):
    """Return free ports. They stay reserved for 32 more calls, which is more than any test makes."""
    _release(keep=32)
    _reservations.append(ExitStack())
    return ports.free_ports(count, _reservations[-1])


@atexit.register
def _release(keep=0):
    while len(_reservations) > keep:
        _reservations.popleft().close()
