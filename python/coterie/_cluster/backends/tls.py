"""Certificates for connections to backends, and how to recognize their refusal."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    import ssl


def tls_files(tls: object) -> tuple[str, ...]:
    """Return the paths in ``tls=``: certificate, key and authority; an empty tuple if there are none."""
    if tls is None:
        return ()
    if not isinstance(tls, (tuple, list)) or len(tls) != 3 or any(isinstance(file, bytes) for file in tls):
        raise ConfigError(
            "tls= must be the paths of three files: the certificate, its key, and the authority. The client libraries of other backends do not accept bytes"
        )
    files = tuple(map(os.fspath, tls))
    # Load the files now, so that bad files fail in `connect` rather than in the first request.
    tls_context(files)
    return files


def tls_context(files: Sequence[str]) -> ssl.SSLContext:
    """Return an SSL context for these files. Raise `ConfigError` if the files do not match."""
    import ssl  # slow to import

    try:
        for file in files:  # open each file first, because `ssl` errors do not name the file
            Path(file).open("rb").close()
        context = ssl.create_default_context(cafile=files[2] if files else None)
        if files:
            # Pass an empty password, because OpenSSL would otherwise prompt for one at the terminal.
            context.load_cert_chain(files[0], files[1], password="")
    except OSError as error:
        raise ConfigError(
            f"tls= must be a certificate, its key without a password, and the authority, in PEM: {error}"
        ) from None
    return context


def is_refusal(message: str) -> bool:
    """Return whether a message says that one side of a connection refused the other's certificate."""
    return any(sign in message.lower() for sign in ("certificate", "unknown ca", "unknown_ca"))


def refused_certificate(error: BaseException | None) -> bool:
    """Return whether a connection failed because of a certificate, so that another attempt would fail, too."""
    # Follow the exception chain, because client libraries wrap `ssl` errors in their own exceptions.
    while error is not None:
        if isinstance(error, OSError) and is_refusal(str(error)):
            return True
        error = error.__cause__ or error.__context__
    return False


def hidden_refusal(host: str, files: Sequence[str], limit: float) -> str | None:
    """Return why a server refuses this client's certificate; None if it does not say so within `limit` seconds.

    With TLS 1.3, the server checks the certificate after the client's handshake has ended. A client that writes
    immediately finds the connection closed, and its library never reads the reason.
    """
    where = urlsplit(f"//{host}")
    try:
        with (
            socket.create_connection((where.hostname, where.port), limit) as plain,
            tls_context(files).wrap_socket(plain, server_hostname=where.hostname) as encrypted,
        ):
            encrypted.recv(1)
    except OSError as error:
        # If the server refuses a certificate, it sends a TLS alert. No alert means that the refusal came from us.
        if "alert" in str(error) and is_refusal(str(error)):
            return str(error)
    return None
