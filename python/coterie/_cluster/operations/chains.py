"""When the certificates of a chain expire, for `coterie doctor`. Python shows the dates only of those that it has verified."""

from __future__ import annotations

import base64
import re
import socket
import ssl
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)
# The tag of a certificate's version, which version 1 lacks (RFC 5280, section 4.1).
_VERSION = 0xA0


class Certificate(NamedTuple):
    """The encoded names of a certificate and of its issuer, and its end in seconds since 1970."""

    subject: bytes
    issuer: bytes
    expires: float


def chain_at(address: str, tls: tuple[str, str, str], timeout: float) -> list[Certificate]:
    """Return the certificate of a member, which a client has just verified, and the others that it sends."""
    host, _, port = address.rpartition(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Only the dates are read, and nothing is sent over this connection.
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        context.load_cert_chain(tls[0], tls[1])
        with (
            socket.create_connection((host.strip("[]"), int(port)), timeout) as plain,
            context.wrap_socket(plain) as encrypted,
        ):
            # The socket itself has this method only from Python 3.13 on.
            inner: Any = encrypted._sslobj  # type: ignore[attr-defined]
            return _parse("".join(it.public_bytes() for it in inner.get_unverified_chain() or ()).encode())
    except OSError:
        return []


def certificates_in(file: str) -> list[Certificate]:
    """Return the certificates in a file of PEM, which may also have keys, revocation lists and comments."""
    return _parse(Path(file).read_bytes())


def path_of(chain: list[Certificate], authorities: list[Certificate]) -> list[Certificate]:
    """Return the first certificate of a chain, and each issuer up to an authority. Others do not matter when they expire."""
    path = chain[:1]
    while path and path[-1] not in authorities:
        issuers = [it for it in [*authorities, *chain] if it.subject == path[-1].issuer and it not in path]
        if not issuers:
            break
        # A renewed certificate may stand beside the earlier one.
        path.append(max(issuers, key=lambda issuer: issuer.expires))
    return path


def _parse(text: bytes) -> list[Certificate]:
    certificates = []
    for block in _PEM.findall(text):
        try:
            signed = _items(_items(base64.b64decode(block))[0][1])[0][1]
            _, _, issuer, validity, subject, *_ = (it for tag, it in _items(signed) if tag != _VERSION)
            certificates.append(Certificate(subject, issuer, _time(_items(validity)[1][1].decode())))
        except (ValueError, IndexError):
            continue  # connecting says what is wrong with it
    return certificates


def _items(content: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and the content of each value in a sequence of DER."""
    items = []
    while content:
        start, length = 2, content[1]
        if length & 0x80:  # the number of bytes that the length takes
            start += length & 0x7F
            length = int.from_bytes(content[2:start])
        items.append((content[0], content[start : start + length]))
        content = content[start + length :]
    return items


def _time(text: str) -> float:
    # A year of two digits means 1950 to 2049, which `strptime` does not know.
    century = "" if len(text) == len("YYYYmmddHHMMSSZ") else "20" if text < "50" else "19"
    return datetime.strptime(f"{century}{text}", "%Y%m%d%H%M%S%z").timestamp()
