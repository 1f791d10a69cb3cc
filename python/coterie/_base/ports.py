"""Finds free ports on the loopback interface."""

from __future__ import annotations

import contextlib
import errno
import random
import socket


def free_ports(count: int) -> list[int]:
    """Return `count` different ports on which no process listens.

    The ports are below the ephemeral range. So no outgoing connection takes such a port before a
    server listens there, or while a server restarts.
    """
    ports: list[int] = []
    # Keep each socket open until all ports are chosen, so that no port is chosen twice.
    with contextlib.ExitStack() as probes:
        while len(ports) < count:
            # The global random generator is not used, because programs with the same seed would try the same ports.
            port = random.SystemRandom().randrange(20_000, 30_000)
            try:
                probes.enter_context(socket.create_server(("127.0.0.1", port)))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                ports.append(port)
    return ports
