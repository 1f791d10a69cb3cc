"""The private interfaces of Starlette's `TestClient`."""

# ruff: noqa: SLF001 - Starlette has no public names for these attributes

from __future__ import annotations

import copy
from typing import Any


def transport_class() -> Any:
    """Return the class that passes a test client's requests to the application; None if this release has another."""
    import starlette.testclient

    return getattr(starlette.testclient, "_TestClientTransport", None)


def without_open_requests(transport: Any) -> Any:
    """Return a copy of a transport, for whose unfinished requests the original does not wait when it is closed."""
    own = copy.copy(transport)
    own._open_requests = set()
    return own
