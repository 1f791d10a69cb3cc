"""The network paths from a client to three servers, and real loss of packets on them.

::

    direct       client ──► each server
    forwarder    client ──► relay ──► one server
    balancer     client ──► relay ──► the servers in turn
    published    client ──► one relay for each server, as with the published ports of containers
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import socket
import struct
import threading
from collections import deque

from coterie._base.ports import free_ports

PATHS = ("direct", "forwarder", "balancer", "published")
# From asm-generic/socket.h. The program is the one instruction BPF_RET with the length 0, which keeps no packet.
_ATTACH_FILTER, _DETACH_FILTER = 26, 27
_KEEP_NOTHING = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))


def drop_packets(connection):
    """Make the kernel discard all packets for a socket. Without acknowledgments, it soon sends nothing new either."""
    program = struct.pack("HP", 1, ctypes.addressof(_KEEP_NOTHING))
    connection.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, program)


def pass_packets(connection):
    """Undo `drop_packets`, if the socket is still open and has the filter."""
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)


class Relay:
    """A TCP proxy that gives each connection to the next of its target ports that accepts it.

    `admits` gets the first bytes that a client sends, and says whether to serve it. All connections wait meanwhile.
    """

    def __init__(self, targets, port, admits=None):
        self.port = port
        self._targets = deque(targets)
        self._admits = admits
        self._clients = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.start()

    def start(self):
        """Listen."""
        self._server = self._run(asyncio.start_server(self._serve, "127.0.0.1", self.port, backlog=256))

    def stop(self):
        """Stop listening, and close all connections in order, as the exit of a proxy's process does."""
        self._run(self._stop())

    def filter(self, change):
        """Apply `drop_packets` or `pass_packets` to the sockets that face clients, including the listening one."""

        async def apply():
            clients = [client.get_extra_info("socket") for client in self._clients]
            for each in [*self._server.sockets, *clients]:
                if each.fileno() >= 0:
                    change(each)

        self._run(apply())

    def close(self):
        self.stop()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _stop(self):
        # A connection that is half accepted needs a few turns of the loop to reach `_serve`.
        for listener in self._server.sockets:
            self._loop.remove_reader(listener.fileno())
        await asyncio.sleep(0.02)
        self._server.close()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve(self, from_client, to_client):
        self._clients.add(to_client)
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.ExitStack() as stack:
            stack.callback(self._clients.discard, to_client)
            stack.callback(to_client.transport.abort)
            first_bytes = b""
            if self._admits:
                first_bytes = await from_client.read(1 << 16)
                if not self._admits(first_bytes):
                    return
            from_server, to_server = await self._connect()
            stack.callback(to_server.transport.abort)
            to_server.write(first_bytes)
            await asyncio.gather(_copy(from_client, to_server), _copy(from_server, to_client))

    async def _connect(self):
        targets = list(self._targets)
        self._targets.rotate(-1)
        for port in targets:
            with contextlib.suppress(ConnectionRefusedError):
                return await asyncio.open_connection("127.0.0.1", port)
        raise ConnectionRefusedError


async def _copy(reader, writer):
    """Copy until the end. Even a reset becomes an orderly close, which is the end that looks like an exit."""
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    writer.close()


class Route:
    """One client's path to the servers at `ports`. The first connection goes to the first of them."""

    def __init__(self, path, scheme, ports):
        targets = {
            "direct": [],
            "forwarder": [ports[:1]],
            "balancer": [ports],
            "published": [[port] for port in ports],
        }[path]
        self._reservations = contextlib.ExitStack()
        own = free_ports(len(targets), self._reservations)
        self.relays = [Relay(each, port) for each, port in zip(targets, own, strict=True)]
        self.url = f"{scheme}://" + ",".join(f"127.0.0.1:{port}" for port in own or ports)

    def close(self):
        for relay in self.relays:
            relay.close()
        self._reservations.close()
