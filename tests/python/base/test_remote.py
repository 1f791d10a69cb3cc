"""Remote reads retry temporary failures a bounded number of times. `tests/servers/test_bags_retries.py` has real clients."""

from __future__ import annotations

import errno
import socket
import ssl
import time
from types import SimpleNamespace

import pytest

from coterie._base import remote


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote, "PAUSES", (0,) * len(remote.PAUSES))


def with_status(status: int) -> Exception:
    """Return an error such as fsspec raises for a web server."""
    cause = Exception()
    cause.status = status
    error = FileNotFoundError()
    error.__cause__ = cause
    return error


def from_s3(status: int, retries: int) -> Exception:
    """Return an error such as s3fs raises."""
    cause = Exception()
    cause.response = {"ResponseMetadata": {"HTTPStatusCode": status, "RetryAttempts": retries}}
    error = OSError(errno.EBUSY, "busy")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "attempts"),
    [
        *((with_status(status), 6) for status in (408, 429, 500, 502, 503, 504)),
        *((with_status(status), 1) for status in (400, 401, 403, 404, 416, 501)),
        (ConnectionResetError(), 6),
        (TimeoutError(), 6),
        (ConnectionRefusedError(), 3),
        (socket.gaierror(socket.EAI_NONAME, "unknown host"), 1),
        (ssl.SSLCertVerificationError(1, "expired"), 1),
        (from_s3(503, retries=0), 6),
        (from_s3(503, retries=4), 1),
        (from_s3(409, retries=0), 1),
        (PermissionError(), 1),
        (ValueError(), 1),
    ],
)
def test_the_kind_of_a_failure_decides_the_number_of_attempts(error: Exception, attempts: int) -> None:
    calls = []

    def read() -> None:
        calls.append(None)
        raise error

    with pytest.raises(type(error)) as caught:
        remote.with_retries(read, "a.txt")
    assert caught.value is error
    assert len(calls) == attempts
    assert remote.is_temporary(error) == (attempts > 1)
    assert getattr(error, "__notes__", []) == [f"Reading a.txt failed {attempts} times."] * (attempts > 1)


def test_a_read_that_succeeds_later_returns_its_result() -> None:
    failures = [TimeoutError(), with_status(503)]

    def read() -> str:
        if failures:
            raise failures.pop()
        return "data"

    assert remote.with_retries(read, "a.txt") == "data"


def test_an_error_that_is_its_own_cause_is_permanent() -> None:
    error = ValueError()
    error.__cause__ = error
    assert not remote.is_temporary(error)


@pytest.mark.parametrize(
    ("header", "least"),
    [
        ("2", 2),
        ("3600", 7),
        ("Fri, 01 Jan 2100 00:00:00 GMT", 7),
        ("Fri Jan  1 00:00:00 2100", 7),
        ("soon", 0),
    ],
)
def test_retry_after_is_respected_within_the_limit(header: str, least: int, monkeypatch) -> None:
    monkeypatch.undo()
    pauses = []
    monkeypatch.setattr(remote, "time", SimpleNamespace(sleep=pauses.append, time=time.time))
    error = from_s3(503, 0)
    error.__cause__.response["ResponseMetadata"]["HTTPHeaders"] = {"retry-after": header}

    def read() -> None:
        raise error

    with pytest.raises(OSError, match="failed 6 times"):
        remote.with_retries(read, "a file")
    assert pauses[0] >= least
    assert sum(pauses) < 8
