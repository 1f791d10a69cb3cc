"""Checks arguments as soon as they are passed. Each error names the argument, its value and what is expected."""

from __future__ import annotations

import contextlib
import math
import operator
import os
import threading
from collections.abc import Iterable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Literal, SupportsFloat, SupportsIndex

from coterie._base.address import safe_repr, without_password
from coterie._base.durations import in_seconds
from coterie._base.system.paths import with_slashes
from coterie._base.types import float_or_nan
from coterie._cluster.client.values import Key
from coterie.exceptions import ConfigError, RequestError

#: The content of a file, or its path.
File = str | os.PathLike[str] | bytes
#: The minimum length of a secret. The Rust code also checks it, but its error cannot name the secret's source.
SECRET_BYTES_MIN = 16


def refused(name: str, value: object, expected: str) -> ConfigError:
    """Return the exception for an invalid argument."""
    return ConfigError(f"{name} is {safe_repr(value)}; it must be {expected}")


def checked_flag(name: str, value: object) -> bool:
    """Return an argument that must be True or False."""
    if not isinstance(value, bool):
        raise refused(name, value, "True or False")
    return value


def seconds(name: str, value: SupportsFloat | timedelta, *, or_zero: bool = False) -> float:
    """Return a positive number of seconds."""
    number = float_or_nan(in_seconds(value))
    if number > 0 or (or_zero and number == 0):
        return number
    raise refused(name, value, f"a positive number of seconds{', or 0' if or_zero else ''}")


def duration(name: str, value: SupportsFloat | timedelta) -> timedelta:
    """Return a positive number of seconds as the compiled code of members expects it."""
    with contextlib.suppress(OverflowError):
        if span := timedelta(seconds=seconds(name, value)):  # less than half a microsecond is rounded to zero
            return span
    raise refused(name, value, "a positive number of seconds, from a microsecond to a billion days")


class _Applying(threading.local):
    """The name of the shared object's method that this thread is applying from the log of calls."""

    name = ""


applying = _Applying()


def check_not_applying() -> None:
    """Refuse a request from a shared object's method, which may run more than once."""
    if applying.name:
        raise RequestError(
            f"{applying.name} must not use the cluster, because it may run more than once: return what is to be done, and let the caller do it"
        )


def request_timeout(timeout: float | timedelta | None, default: float) -> float:
    """Return the seconds that a request may take: `timeout`, or the client's `default` if it is None."""
    check_not_applying()
    return default if timeout is None else seconds("timeout", timeout)


def wait_timeout(timeout: float | timedelta | None) -> float | None:
    """Return the seconds to wait for an event, or None for no limit. As usual in Python, negative means 0."""
    if timeout is None:
        return None
    number = float_or_nan(in_seconds(timeout))
    if math.isnan(number):
        raise refused("timeout", timeout, "a number of seconds, or None")
    return max(number, 0.0)


def whole_number(name: str, value: SupportsIndex, least: int = 0) -> int:
    """Return a whole number that is at least `least`, and fits into 64 bits."""
    try:
        # Unlike `int`, this refuses 1.5 and "1", and still accepts NumPy's integers.
        number = operator.index(value)
    except TypeError:
        number = -1
    if least <= number < 1 << 64:
        return number
    raise refused(name, value, "a positive whole number" if least else "a whole number, 0 or more")


def text(name: str, value: object, expected: str = "text") -> str:
    """Return a str."""
    if isinstance(value, str):
        return value
    raise refused(name, value, expected)


def address(name: str, value: object) -> str:
    """Return the address of a member. Its host and port are checked by the compiled code that uses them."""
    if not isinstance(value, str) or without_password(value) != value:
        raise refused(name, value, "'host:port'")
    return value


def peer_addresses(peers: Mapping[str, str] | None) -> dict[str, str]:
    """Return the names and addresses of the initial members."""
    if peers is None:
        return {}
    if isinstance(peers, Mapping) and all(isinstance(part, str) for pair in peers.items() for part in pair):
        return {name: address("peers", each) for name, each in peers.items()}
    raise refused("peers", peers, "a dict of names and addresses: {'a': 'host:port', 'b': 'host:port'}")


def checked_name(name: Key, kind: str = "name") -> Key:
    """Return the name of a lock or an election, or a key."""
    if isinstance(name, (str, bytes)):
        return name
    # The same message as in the compiled code.
    raise TypeError(f"a {kind} must be str or bytes, not {type(name).__name__}")


def directory_path(name: str, value: str | os.PathLike[str]) -> str:
    """Return the path of a directory, which need not exist."""
    if not isinstance(value, (str, os.PathLike)):
        raise refused(name, value, "the path of a directory")
    path = os.fspath(value)
    # Check now, because creating the directory would fail later with an error that lacks the argument's name.
    for each in (Path(path), *Path(path).parents):
        if os.path.isfile(each):  # noqa: PTH113 - `Path.is_file` raises exceptions for unreadable directories
            raise ConfigError(f"{name}: {each} is a file, not a directory")
    return path


def certificates(tls: Iterable[File] | None) -> tuple[File, File, File] | None:
    """Return certificate, private key and certificate of the authority. Errors never show a key."""
    if tls is None:
        return None
    # Exclude strings and bytes. They are iterable, so a single path would be split into characters.
    files = tuple(tls) if isinstance(tls, Iterable) and not isinstance(tls, (str, bytes)) else ()
    if len(files) == 3 and all(isinstance(file, (str, bytes, os.PathLike)) for file in files):
        return files
    given = f"{len(files)} values" if files else type(tls).__name__
    raise ConfigError(
        f"tls must be three files, as paths or bytes: (certificate, private key, certificate of the authority), not {given}"
    )


def _may_be_secret(name: str) -> bool:
    """Return whether a supposed path is more likely the secret itself, which no error may show."""
    name = with_slashes(name)
    if len(name) < SECRET_BYTES_MIN or name.startswith(("/", ".", "~")):
        return False
    return not os.path.exists(name.partition("/")[0])  # noqa: PTH110 - `Path.exists` raises for a long name


def secret_source(secret: File | Literal[False] | None) -> File | Literal[False] | None:
    """Return the argument for the shared secret. Errors never show a secret."""
    if isinstance(secret, str) and _may_be_secret(secret):
        raise ConfigError("secret is a str, but no file has that path; pass the secret itself as bytes")
    if secret is None or isinstance(secret, (bool, str, bytes, os.PathLike)):
        return secret
    raise ConfigError(
        f"secret must be bytes, the path of a file, or False for no secret, not {type(secret).__name__}"
    )
