"""The connections of Coterie's own clients, about which a pool that forks need not warn."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import socket

#: Open sockets that no forked child uses, because it opens its own.
sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
