"""Exceptions that pickle alone cannot carry to another process, and a check that one has arrived."""

from __future__ import annotations

import dataclasses
import errno
import json
import threading
import urllib.error
from collections.abc import Callable
from email.message import Message
from typing import Any, NoReturn


class BuildsMessageError(Exception):
    def __init__(self, number: int) -> None:
        super().__init__(f"row {number} is wrong")


class KeywordsError(LookupError):
    def __init__(self, *, table: str, row: int) -> None:
        super().__init__(f"{table} has no row {row}")
        self.detail = row


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    detail: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SlotsError(Exception):
    detail: int

    def __str__(self) -> str:
        return f"status {self.detail}"


class MissingError(FileNotFoundError):
    def __init__(self, path: str) -> None:
        super().__init__(errno.ENOENT, "not here", path)


class BadLineError(json.JSONDecodeError):
    """It inherits a `__reduce__` that does not fit its constructor."""

    def __init__(self, line: str) -> None:
        super().__init__("no object", line, 0)


class OwnReducerError(BuildsMessageError):
    def __reduce__(self) -> Any:
        return type(self), self.args


class BatchError(ExceptionGroup[Exception]):
    def __new__(cls, *errors: Exception) -> Any:
        return super().__new__(cls, "the batch has failed", errors)

    def __init__(self, *errors: Exception) -> None:
        super().__init__("the batch has failed", errors)


class LockedError(Exception):
    def __init__(self, detail: list[int]) -> None:
        super().__init__("it is locked")
        self.detail = detail
        self.lock = threading.Lock()
        self.itself = self


def _not_found() -> Exception:
    error = urllib.error.HTTPError("https://example.org/", 404, "not found", Message(), None)
    error.close()  # it is also a file, and Python 3.14 and later warn of an open one
    return error


def _http_status() -> Exception:
    import httpx  # noqa: PLC0415 - it loads slowly

    request = httpx.Request("GET", "https://example.org/")
    return httpx.HTTPStatusError("not found", request=request, response=httpx.Response(404, request=request))


ERRORS: dict[str, Callable[[], Exception]] = {
    "builds its message": lambda: BuildsMessageError(7),
    "keywords": lambda: KeywordsError(table="users", row=7),
    "frozen": lambda: FrozenError(7),
    "slots": lambda: SlotsError(detail=7),
    "OSError": lambda: MissingError("data.csv"),
    "inherited reducer": lambda: BadLineError("[]"),
    "own reducer": lambda: OwnReducerError(7),
    "group": lambda: BatchError(BuildsMessageError(1), BatchError(KeywordsError(table="a", row=2))),
    "with a lock": lambda: LockedError([7]),
    "urllib": _not_found,
    "httpx": _http_status,
}


def fail(_item: object, name: str) -> NoReturn:
    error = ERRORS[name]()
    raise error from BuildsMessageError(0)


def described(error: BaseException) -> object:
    details = [getattr(error, name, None) for name in ("detail", "errno", "filename", "lineno", "code")]
    return type(error), str(error), details, [described(each) for each in getattr(error, "exceptions", ())]


def check_arrival(run: Callable[[], object], name: str) -> None:
    """Check that `run` raises what `fail` has raised for this name, with its cause."""
    try:
        run()
    except Exception as error:
        arrived = error
    else:
        raise AssertionError("nothing was raised")
    assert described(arrived) == described(ERRORS[name]())
    cause: BaseException = arrived
    while cause.__cause__ is not None:
        cause = cause.__cause__
    assert described(cause) == described(BuildsMessageError(0))
