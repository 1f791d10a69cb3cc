"""The settings of a client that come from the environment. An empty variable counts as not set."""

from __future__ import annotations

import contextlib
import functools
import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from coterie._base.system import memory_files
from coterie._cluster.client.arguments import SECRET_BYTES_MIN
from coterie._cluster.connect.directories import LocalDirectory
from coterie.exceptions import ConfigError

_TLS = ("TLS_CERTIFICATE", "TLS_KEY", "TLS_AUTHORITY")


class DefaultSeconds(float):
    """Marks a number as a parameter's default. The environment overrides a default, but not a caller's value."""


class DefaultText(str):
    """Marks a string as a parameter's default. The environment overrides a default, but not a caller's value."""

    __slots__ = ()


@dataclass(frozen=True)
class SecretLines:
    """The value of a secret variable that has ``also-accept:`` lines, presented as an in-memory file.

    The core reads such lines only from files.
    """

    # Store the text instead of the path, so that this object still works when unpickled in another process.
    text: bytes = field(repr=False)

    def __fspath__(self) -> str:
        return _file_in_memory(self.text)


# The file stays open, because the core rereads it for each connection.
_file_in_memory = functools.cache(memory_files.anonymous_file)

#: The options of `connect` whose default is not None.
DEFAULTS: dict[str, Any] = {
    "timeout": DefaultSeconds(5.0),
    "grace": DefaultSeconds(0.03),
    "cluster": DefaultText("coterie"),
}


def variable(name: str) -> str | None:
    """Return the value of ``COTERIE_<name>``."""
    return os.environ.get(f"COTERIE_{name}") or None


def completed(url: str, **options: object) -> dict[str, Any]:
    """Return the options for a client of `url`, with omitted options filled in from the environment."""
    readers: dict[str, Callable[[str], object]] = {"timeout": _seconds, "grace": _seconds}
    if LocalDirectory.of(url) is None:  # such a directory has its own credentials
        readers["tls"] = _tls
    # The cluster's secret is never sent to other backends, such as etcd or Redis.
    if url.startswith("coterie:"):
        readers |= {"cluster": variable, "secret": lambda name: secret_in(f"COTERIE_{name}")}
    for name, value in options.items():
        is_default = isinstance(value, (DefaultSeconds, DefaultText)) or (value is None and name != "grace")
        if is_default and name in readers and (setting := readers[name](name.upper())) is not None:
            options[name] = None if setting is False else setting
    return options


def _seconds(name: str) -> float | None:
    """Return the seconds in ``COTERIE_<name>``, or False if ``COTERIE_GRACE`` is ``none``."""
    if (value := variable(name)) is None:
        return None
    if name == "GRACE" and value.lower() == "none":
        return False
    with contextlib.suppress(ValueError):
        if (number := float(value)) > 0 or (number == 0 and name == "GRACE"):
            return number
    raise ConfigError(f"COTERIE_{name} is {value!r}; it must be a positive number of seconds")


def secret_in(name: str) -> bytes | str | SecretLines | None:
    """Return the secret in the environment variable `name`, or else the path in ``<name>_FILE``."""
    secret = os.environ.get(name)
    path = os.environ.get(f"{name}_FILE")
    if secret and path:
        raise ConfigError(f"{name} and {name}_FILE are both set; unset one of them")
    if not secret:
        return path or None
    value = os.fsencode(secret).strip()  # strip whitespace, as for a secret in a file
    secrets = [each.strip() for each in value.split(b"\nalso-accept:")]
    # Reject a mistyped `also-accept:` line, because it would become part of the secret and lock everybody out.
    if any(re.search(rb"(?i)also.?accept", each) for each in secrets):
        raise ConfigError(f"in {name}, `also-accept: SECRET` must be a line of its own, below the secret")
    if min(map(len, secrets)) < SECRET_BYTES_MIN:
        raise ConfigError(
            f"{name} must have at least {SECRET_BYTES_MIN} bytes; `coterie secret` creates a secret"
        )
    if len(secrets) > 1 and not memory_files.are_available():
        raise ConfigError(
            f"`also-accept:` in {name} needs Linux's {memory_files.DIRECTORY.as_posix()}; put the lines into a file, and set {name}_FILE"
        )
    return SecretLines(value) if len(secrets) > 1 else value


def _tls(_name: str) -> tuple[str | None, ...] | None:
    files = tuple(map(variable, _TLS))
    if any(files) and not all(files):
        raise ConfigError(f"{', '.join(f'COTERIE_{name}' for name in _TLS)} must be set together")
    return files if all(files) else None
