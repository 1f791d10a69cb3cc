"""The policy for reads from object stores and web servers: which failures are temporary, and how they are retried."""

from __future__ import annotations

import contextlib
import errno
import logging
import random
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC
from typing import Any, TypeVar

from coterie._base.address import safe_repr, without_password

_T = TypeVar("_T")
_log = logging.getLogger("coterie.remote")

#: The longest pause before each retry, in seconds, unless the server asks for more. Their sum, 7.75 s, limits the
#: pauses of a read in either case.
PAUSES = (0.25, 0.5, 1.0, 2.0, 4.0)
# The retries if no connection is made. They are few, because the usual cause is a wrong address.
_CONNECT_RETRIES = 2
# A timeout, throttling, and the failures of a server or its gateway.
_TEMPORARY_STATUSES = frozenset({408, 429, 500, 502, 503, 504})
# aiohttp copies the number of an error into its own subclass of `OSError`.
_TEMPORARY_ERRNOS = frozenset({
    errno.ECONNABORTED, errno.ECONNREFUSED, errno.ECONNRESET, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EPIPE,
    errno.ETIMEDOUT,
})  # fmt: skip
# Classes are named, because their packages are optional.
_TEMPORARY_CLASSES = frozenset({
    "builtins.ConnectionError", "builtins.TimeoutError", "aiohttp.ServerDisconnectedError",
    "aiohttp.ClientPayloadError", "botocore.IncompleteReadError",
})  # fmt: skip
_CONNECT_CLASSES = frozenset({
    "builtins.ConnectionRefusedError", "aiohttp.ClientConnectorError", "aiohttp.ConnectionTimeoutError",
})  # fmt: skip
# botocore or s3fs raises these only after its own retries.
_RETRIED_CLASSES = frozenset({"botocore.ConnectionError", "botocore.HTTPClientError"})
# The attribute of an error whose retries are used up. An enclosing `with_retries` does not repeat them.
_RETRIED = "_coterie_retried"
# Separate from the module's own generator, whose sequence a program may have seeded.
_jitter = random.SystemRandom()


def with_retries(
    read: Callable[[], _T], name: str, first_error: Exception | None = None, waited: float = 0
) -> _T:
    """Call `read`, and call it again after a temporary failure.

    `name` says what it reads, for the log and the error. `first_error` is that of an attempt which the caller has made,
    `waited` seconds ago.
    """
    failures = 0
    paused = 0.0
    while True:
        try:
            if first_error is not None and not failures:
                raise first_error  # noqa: TRY301 - it is handled like any later one
            return read()
        except Exception as error:
            failures += 1
            if failures > len(_pauses_after(error)):
                # fsspec's message for a failed web request is the URL.
                if isinstance(error, FileNotFoundError) and "://" in str(error) and len(error.args) == 1:
                    error.args = (without_password(str(error)),)
                if failures > 1:
                    error.add_note(f"Reading {without_password(name)} failed {failures} times.")
                    setattr(error, _RETRIED, True)
                raise
            _log.info("reading %s again after %s", without_password(name), safe_repr(error))
            pause = _choose_pause(error, failures, paused)
        time.sleep(max(pause - waited, 0))
        paused += pause
        waited = 0


def _choose_pause(error: BaseException, failures: int, paused: float) -> float:
    """Return the seconds until the next attempt: what the server has asked for, as far as the limit allows."""
    backoff = PAUSES[failures - 1] * _jitter.uniform(0.5, 1)
    # Leave a short pause for each later retry.
    reserve = (len(PAUSES) - failures) * PAUSES[0] / 2
    return min(max(backoff, _retry_after(error)), sum(PAUSES) - paused - reserve)


def _retry_after(error: BaseException) -> float:
    """Return the seconds that the Retry-After header behind an error asks for; 0 if there is no valid one."""
    from email.utils import parsedate_to_datetime  # it loads slowly

    for cause in _causes(error):
        headers = _metadata_of(cause).get("HTTPHeaders", getattr(cause, "headers", None))
        value = str(headers.get("retry-after", "")) if isinstance(headers, Mapping) else ""
        if re.fullmatch(r"\d+(\.\d*)?", value):
            return float(value)
        with contextlib.suppress(ValueError, OverflowError):
            # Dates in HTTP are in UTC, even in the format that names no zone.
            date = parsedate_to_datetime(value)
            return max(date.replace(tzinfo=date.tzinfo or UTC).timestamp() - time.time(), 0)
    return 0


async def read_s3_body(body: Any, name: str) -> bytes:
    """Read and close the body of a response from S3. An interruption counts as a temporary failure."""
    import botocore.exceptions

    try:
        with contextlib.closing(body):
            data: bytes = await body.read()
    except botocore.exceptions.HTTPClientError as error:
        # s3fs has retried the request if it raises this class, but nothing has retried the body.
        raise ConnectionError(f"the download of {without_password(name)} was interrupted: {error}") from None
    return data


def is_temporary(error: BaseException) -> bool:
    """Whether to retry a read that raised this error: it may succeed later, and S3's client has not retried it already."""
    # The retries of that client ignore Retry-After.
    if any(map(_was_retried, _causes(error))) and not _retry_after(error):
        return False
    if (status := status_of(error)) is not None:
        return status in _TEMPORARY_STATUSES
    return any(
        _is_among(cause, _TEMPORARY_CLASSES)
        or (isinstance(cause, OSError) and cause.errno in _TEMPORARY_ERRNOS)
        for cause in _causes(error)
    )


def status_of(error: BaseException) -> int | None:
    """Return the HTTP status behind an error of aiohttp, botocore or fsspec, if there is one."""
    for cause in _causes(error):
        status = _metadata_of(cause).get("HTTPStatusCode", getattr(cause, "status", None))
        if isinstance(status, int):
            return status
    return None


def _pauses_after(error: BaseException) -> Sequence[float]:
    if not is_temporary(error) or hasattr(error, _RETRIED):
        return ()
    is_unconnected = any(_is_among(cause, _CONNECT_CLASSES) for cause in _causes(error))
    return PAUSES[:_CONNECT_RETRIES] if is_unconnected else PAUSES


def _was_retried(error: BaseException) -> bool:
    return _is_among(error, _RETRIED_CLASSES) or bool(_metadata_of(error).get("RetryAttempts"))


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that it was raised from. fsspec wraps the errors of its clients, and zarr groups them."""
    seen = set()
    # `raise error from error` makes a cycle.
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__


def _is_among(error: BaseException, classes: frozenset[str]) -> bool:
    """Whether an error is an instance of one of the classes, each of which is given as ``package.Class``."""
    return any(
        f"{kind.__module__.partition('.')[0]}.{kind.__name__}" in classes for kind in type(error).__mro__
    )


def _metadata_of(error: BaseException) -> dict[str, object]:
    """Return what botocore has recorded about the response that caused an error."""
    response = getattr(error, "response", None)
    return response.get("ResponseMetadata", {}) if isinstance(response, dict) else {}
