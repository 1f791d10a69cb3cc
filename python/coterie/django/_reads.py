"""Reads many keys of members in one round trip. A transaction would do that too, but waits for their disks."""

from __future__ import annotations

import os
import selectors
import sys
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from coterie import _coterie
from coterie._base import simulated
from coterie._cluster.client.arguments import check_not_applying
from coterie._cluster.client.contexts_sync import Context
from coterie.exceptions import StoppedError

# `select` refuses descriptors above 1,023, but Windows has neither that limit nor `poll`.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
# The queues that no call is using, by process id. On Windows, each new one would take a TCP port.
_idle_queues = defaultdict[int, list[_coterie.ClientQueue]](list)


class _Answer:
    """What a `ClientQueue` needs of a future."""

    # A closing client may drop a request without an answer.
    result: bytes | BaseException | None = StoppedError("the client is closed")
    done = bool

    def set_result(self, result: bytes | BaseException | None) -> None:
        self.result = result

    set_exception = set_result


def can_pipeline(context: Context) -> bool:
    """Return whether the client is the compiled one, which gevent and simulated tests replace."""
    is_replaced = "gevent.monkey" in sys.modules or simulated.current.process is not None
    return context.capabilities.has_members and not is_replaced


def read_pipelined(context: Context, keys: Sequence[bytes]) -> list[bytes | None]:
    """Send a read for each key before waiting for any, and return the values."""
    check_not_applying()
    core: Any = context.core
    idle = _idle_queues[os.getpid()]
    try:
        queue = idle.pop()
    except IndexError:
        queue = _coterie.ClientQueue()
    answers = [_Answer() for _ in keys]
    get = core.get
    try:
        core.cork(True)
        for key, answer in zip(keys, answers, strict=True):
            get(key, (context.timeout, queue, answer))
    finally:
        core.cork(False)
    with _Selector() as selector:
        selector.register(queue.fileno(), selectors.EVENT_READ)
        pending = len(keys)
        while pending := pending - queue.resolve():
            selector.select()
    idle.append(queue)  # not after Ctrl-C, because its late answers would count for the next call
    values = []
    for key, answer in zip(keys, answers, strict=True):
        if isinstance(answer.result, StoppedError):  # a blocking call follows a cluster that was replaced
            answer.result = context.kv.get(key)
        if isinstance(answer.result, BaseException):
            raise answer.result
        values.append(answer.result)
    return values
