"""The settings of a client that come from the environment. An empty variable counts as not set."""

from __future__ import annotations

import os
from typing import Any

from coterie._cluster.client.arguments import SECRET_BYTES_MIN
from coterie.exceptions import ConfigError

_TLS = ("TLS_CERTIFICATE", "TLS_KEY", "TLS_AUTHORITY")


class DefaultSeconds(float):
    """The default of a parameter. The environment overrides it, but not the same number from a caller."""


class DefaultText(str):
    """The default of a parameter. The environment overrides it, but not the same string from a caller."""

    __slots__ = ()


#: The options of `connect` whose default is not None.
DEFAULTS: dict[str, Any] = {
    "timeout": DefaultSeconds(5.0),
    "grace": DefaultSeconds(0.03),
    "cluster": DefaultText("coterie"),
}


def variable(name: str) -> str | None:
    """Return the value of ``COTERIE_<name>``."""
    return os.environ.get(f"COTERIE_{name}") or None


def cluster_url() -> str:
    """Return the address in ``COTERIE_URL``, for a program that passes no address."""
    if (url := variable("URL")) is None:
        raise ConfigError(
            "connect() needs an address: pass one, such as coterie://host:7433, or set COTERIE_URL"
        )
    return url


def completed(url: str, **options: Any) -> dict[str, Any]:
    """Return the options for a client of `url`, with omitted options filled in from the environment."""
    readers: dict[str, Any] = {"timeout": _seconds, "grace": _seconds, "tls": _tls}
    # Other servers never get the cluster's secret.
    if url.startswith("coterie:"):
        readers |= {"cluster": variable, "secret": lambda name: secret_in(f"COTERIE_{name}")}
    for name, value in options.items():
        is_default = isinstance(value, (DefaultSeconds, DefaultText)) or (value is None and name != "grace")
        if is_default and name in readers and (setting := readers[name](name.upper())) is not None:
            options[name] = None if setting is False else setting
    return options


def _seconds(name: str) -> float | None:
    """Return the number in a variable; False for a grace of ``none``."""
    if (value := variable(name)) is None:
        return None
    if name == "GRACE" and value.lower() == "none":
        return False
    try:
        if (number := float(value)) > 0 or (number == 0 and name == "GRACE"):
            return number
    except ValueError:
        pass
    raise ConfigError(f"COTERIE_{name} is {value!r}; it must be a positive number of seconds")


def secret_in(name: str) -> bytes | str | None:
    """Return the secret in an environment variable, or the path in the variable of that name with ``_FILE``."""
    secret, path = os.environ.get(name), os.environ.get(f"{name}_FILE")
    if secret and path:
        raise ConfigError(f"{name} and {name}_FILE are both set; unset one of them")
    if not secret:
        return path or None
    value = os.fsencode(secret).strip()  # as in a file
    if len(value) < SECRET_BYTES_MIN:
        raise ConfigError(
            f"{name} must have at least {SECRET_BYTES_MIN} bytes; `coterie secret` creates a secret"
        )
    return value


def _tls(_name: str) -> tuple[str | None, ...] | None:
    files = tuple(map(variable, _TLS))
    if any(files) and not all(files):
        raise ConfigError(f"{', '.join(f'COTERIE_{name}' for name in _TLS)} must be set together")
    return files if all(files) else None
