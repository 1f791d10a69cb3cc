"""The expiry dates in a chain of certificates, for `coterie doctor`. `ssl` shows dates only for verified certificates."""

from __future__ import annotations

import socket
import ssl
from pathlib import Path
from typing import NamedTuple

from coterie._base.address import split_host_port
from coterie._coterie import read_certificates


class Certificate(NamedTuple):
    """The expiry of a certificate in seconds since 1970, and whether it is an issuer from the authority's file."""

    expires: float
    is_authority: bool


def chain_at(address: str, tls: list[str], timeout: float) -> list[Certificate]:
    """Return the path of the certificate that a member sends. The caller has already verified the member."""
    (certificate, key, authority) = tls
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Skip verification, because we only read the certificates' dates and send nothing over this connection.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        context.load_cert_chain(certificate, key)
        with (
            socket.create_connection(split_host_port(address), timeout) as plain,
            context.wrap_socket(plain) as encrypted,
        ):
            # Use the private object, because `SSLSocket` has `get_unverified_chain` only from Python 3.13 on.
            inner = encrypted._sslobj  # type: ignore[attr-defined]  # noqa: SLF001 - see above
            chain = "".join(it.public_bytes() for it in inner.get_unverified_chain() or ())
            return path_of(chain.encode(), authority)
    except OSError:
        return []


def path_of(chain: bytes, authority_file: str) -> list[Certificate]:
    """Return the first certificate of a chain in PEM, and those that have signed it, up to an authority."""
    # Damaged certificates are skipped, because the connection error already reports them.
    return [Certificate(*fields) for fields in read_certificates(chain, Path(authority_file).read_bytes())]
