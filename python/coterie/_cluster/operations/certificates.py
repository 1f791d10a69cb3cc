"""Certificates that are signed by a test authority."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from coterie import _coterie
from coterie._base.durable import write_durably
from coterie.exceptions import ConfigError

#: The default hosts of a certificate.
LOOPBACK = ("localhost", "127.0.0.1", "::1")
_AUTHORITY = "authority"


def issue(directory: Path, name: str, hosts: Sequence[str] = LOOPBACK) -> tuple[Path, Path, Path]:
    """Create a certificate for `name`, signed by the directory's authority, which is created if there is none.

    Parameters
    ----------
    directory : path
        The directory of all files. It is created if it does not exist.
    name : str
        The name in the certificate, by which roles know its owner. The files ``NAME.pem`` and ``NAME-key.pem`` are written or replaced.
    hosts : sequence of str
        Host names and addresses at which the owner may listen; ``*.db.example`` stands for each host directly
        below that domain. For a client, which only connects, they do not matter.

    Returns
    -------
    tuple of three paths
        The paths of certificate, private key and authority, as `Member` and `connect` take them.

    Raises
    ------
    ConfigError
        The name or a host is invalid, or the directory has an authority that this function did not create.
    """
    # The name is part of two file names, so it must not leave the directory or replace the authority's files.
    if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}", name) or name == _AUTHORITY:
        raise ConfigError(
            f"{name!r} cannot name a certificate: use at most 64 letters, digits and '_', after the first also '.' and '-', and not {_AUTHORITY!r}"
        )
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    authority, authority_key = _authority_in(directory)
    certificate, key = directory / f"{name}.pem", directory / f"{name}-key.pem"
    pems = _coterie.make_certificate(authority.read_text(), authority_key.read_text(), name, list(hosts))
    _write_pair(certificate, key, pems)
    return certificate, key, authority


def _authority_in(directory: Path) -> tuple[Path, Path]:
    certificate, key = directory / f"{_AUTHORITY}.pem", directory / f"{_AUTHORITY}-key.pem"
    # A new authority would silently make all certificates of the old one useless.
    if certificate.exists() != key.exists():
        there, missing = (certificate, key) if certificate.exists() else (key, certificate)
        raise ConfigError(
            f"{there} exists, but {missing.name} is missing: restore it, or use another directory"
        )
    if not certificate.exists():
        _write_pair(certificate, key, _coterie.make_authority())
    return certificate, key


def _write_pair(certificate: Path, key: Path, pems: tuple[str, str]) -> None:
    """Write a certificate that all users can read, and its key, which only this user can read."""
    public, secret = pems
    write_durably(key, secret.encode())
    write_durably(certificate, public.encode(), 0o644)
