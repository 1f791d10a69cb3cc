"""The policy for reads from object stores and web servers: which failures are temporary, and how they are retried."""

from __future__ import annotations

import errno
import logging
import random
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

_T = TypeVar("_T")
_log = logging.getLogger("coterie.remote")

#: The longest pause before each retry, in seconds. A read thus fails for good after at most 7.75 s of pauses.
PAUSES = (0.25, 0.5, 1.0, 2.0, 4.0)
# A timeout, throttling, and the failures of a server or its gateway.
_TEMPORARY_STATUSES = frozenset({408, 429, 500, 502, 503, 504})
# s3fs reports throttling as EBUSY.
_TEMPORARY_ERRNOS = frozenset({errno.EBUSY, errno.ENETUNREACH, errno.EHOSTUNREACH})
# The classes of a lost connection or a truncated response that do not derive from `ConnectionError`.
_BROKEN_TRANSFERS = frozenset({
    "aiohttp.ServerDisconnectedError", "aiohttp.ClientPayloadError", "botocore.HTTPClientError",
    "botocore.IncompleteReadError",
})  # fmt: skip
# Separate from the module's own generator, whose sequence a program may have seeded.
_jitter = random.SystemRandom()


def with_retries(read: Callable[[], _T], name: str) -> _T:
    """Call `read`, and call it again after a temporary failure. `name` says what it reads, for the log and the error."""
    for pause in PAUSES:
        try:
            return read()
        except Exception as error:
            if not is_temporary(error):
                raise
            _log.info("reading %s again after %r", name, error)
        time.sleep(pause * _jitter.uniform(0.5, 1))
    try:
        return read()
    except Exception as error:
        error.add_note(f"Reading {name} failed {len(PAUSES) + 1} times.")
        raise


def is_temporary(error: BaseException) -> bool:
    """Whether a read that raised this error may succeed later."""
    for cause in _causes(error):
        if (status := _status_of(cause)) is not None:
            return status in _TEMPORARY_STATUSES
        if isinstance(cause, (ConnectionError, TimeoutError)):
            return True
        if isinstance(cause, OSError) and cause.errno in _TEMPORARY_ERRNOS:
            return True
        names = (f"{kind.__module__.partition('.')[0]}.{kind.__name__}" for kind in type(cause).__mro__)
        if not _BROKEN_TRANSFERS.isdisjoint(names):
            return True
    return False


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that it was raised from. fsspec wraps the errors of its clients."""
    while error is not None:
        yield error
        error = error.__cause__


def _status_of(error: BaseException) -> int | None:
    """Return the HTTP status of an error of aiohttp or botocore."""
    response = getattr(error, "response", None)
    if isinstance(response, dict):
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    else:
        status = getattr(error, "status", None)
    return status if isinstance(status, int) else None
