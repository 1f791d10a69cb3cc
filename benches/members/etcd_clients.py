"""Clients of etcd over gRPC, for `bench_restart.py`.

Field numbers are those of `etcd-io/etcd: api/etcdserverpb/rpc.proto`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any

import grpc

# Otherwise all channels of a process would share one connection.
OWN_CONNECTION = [("grpc.use_local_subchannel_pool", 1)]
RETRY_AFTER = 0.05
# How many connections a process sets up concurrently.
AT_ONCE = 2


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


def encode(fields: dict[int, int | bytes]) -> bytes:
    """Encode a Protocol Buffers message."""
    return b"".join(
        _varint(tag << 3) + _varint(value)
        if isinstance(value, int)
        else _varint(tag << 3 | 2) + _varint(len(value)) + value
        for tag, value in fields.items()
    )


def decode(message: bytes) -> dict[int, list[Any]]:
    """Decode a message of varints and byte strings, and return the values of each field."""

    def varint(rest: Iterator[int]) -> int:
        byte = next(rest, 0)
        return byte if byte < 0x80 else byte & 0x7F | varint(rest) << 7

    rest = iter(message)
    fields = defaultdict(list)
    while key := varint(rest):
        number = varint(rest)
        fields[key >> 3].append(bytes(itertools.islice(rest, number)) if key & 7 else number)
    return fields


class EtcdWriter:
    """One client that fails over to the next member when a call fails."""

    def __init__(self, endpoints: list[str], patience: float) -> None:
        self._channels = itertools.cycle([grpc.insecure_channel(endpoint) for endpoint in endpoints])
        self._channel = next(self._channels)
        self._patience = patience

    def _call(self, method: str, request: bytes, timeout: float) -> dict[int, list[Any]]:
        deadline = time.monotonic() + self._patience
        while time.monotonic() < deadline:
            try:
                return decode(self._channel.unary_unary(f"/etcdserverpb.{method}")(request, timeout=timeout))
            except grpc.RpcError:
                self._channel = next(self._channels)
                time.sleep(0.001)
        raise TimeoutError(f"etcd has not answered {method}")

    def put_many(self, keys: list[str]) -> None:
        """Put each key in a revision of its own."""
        requests = [encode({1: key.encode(), 2: b"x"}) for key in keys]
        if len(requests) == 1:
            # A put sent to a dead leader fails only after 7 s, so retry it sooner.
            self._call("KV/Put", requests[0], 0.25)
            return
        put = self._channel.unary_unary("/etcdserverpb.KV/Put")
        for first in range(0, len(requests), 256):
            for future in [
                put.future(request, timeout=self._patience) for request in requests[first : first + 256]
            ]:
                future.result()

    def leases(self) -> int:
        """Return the number of leases."""
        return len(self._call("Lease/LeaseLeases", b"", 10)[2])


class EtcdCrowd:
    """The connections of one process, each with a stream for its watches and one for its leases."""

    def __init__(self, address: tuple[list[str], int, float], numbers: range, each: int) -> None:
        self._endpoints, self._ttl, self._patience = address
        self._each = each
        self._watches = len(numbers) * each
        self._lost: set[int] = set()
        self._notified: set[bytes] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._channels: dict[int, grpc.aio.Channel] = {}
        self._leases: dict[int, asyncio.Future[list[int]]] = {}
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._for_each(self._open, numbers)

    def _for_each(self, step: Callable[[int], Coroutine[Any, Any, None]], numbers: Sequence[int]) -> None:
        for first in range(0, len(numbers), AT_ONCE):
            steps = map(step, numbers[first : first + AT_ONCE])
            for future in [asyncio.run_coroutine_threadsafe(each, self._loop) for each in steps]:
                future.result()

    def lock(self) -> None:
        """Put all keys that have a lease."""
        self._for_each(self._lock, list(self._channels))

    def losses(self) -> tuple[int, int]:
        """Return the number of lost leases, and of watches that do not get their event."""
        deadline = time.monotonic() + self._patience
        while len(self._notified) < self._watches and time.monotonic() < deadline:
            time.sleep(0.1)
        return len(self._lost), self._watches - len(self._notified)

    async def _open(self, number: int) -> None:
        endpoints = itertools.islice(itertools.cycle(self._endpoints), number % 3, None)
        channel = self._channels[number] = grpc.aio.insecure_channel(next(endpoints), OWN_CONNECTION)
        self._leases[number] = self._loop.create_future()
        reply = await channel.unary_unary("/etcdserverpb.KV/Range")(encode({1: b"probe"}))
        first = decode(decode(reply)[1][0])[3][0] + 1

        async def run(channel: grpc.aio.Channel) -> None:
            while True:
                streams = [
                    asyncio.create_task(self._watch(channel, number, first)),
                    asyncio.create_task(self._keep_alive(channel, number)),
                ]
                await asyncio.wait(streams, return_when=asyncio.FIRST_COMPLETED)
                for stream in streams:
                    stream.cancel()
                await channel.close()
                await asyncio.sleep(RETRY_AFTER)
                channel = self._channels[number] = grpc.aio.insecure_channel(next(endpoints), OWN_CONNECTION)

        self._tasks.append(asyncio.create_task(run(channel)))

    async def _lock(self, number: int) -> None:
        async def lock(index: int) -> int:
            deadline = time.monotonic() + self._patience
            key = b"jobs/%d/%d" % (number, index)
            # A busy etcd answers "request timed out".
            while time.monotonic() < deadline:
                call = self._channels[number].unary_unary
                with contextlib.suppress(grpc.RpcError):
                    lease: int = decode(await call("/etcdserverpb.Lease/LeaseGrant")(encode({1: self._ttl})))[
                        2
                    ][0]
                    await call("/etcdserverpb.KV/Put")(encode({1: key, 3: lease}))
                    return lease
                await asyncio.sleep(RETRY_AFTER)
            raise TimeoutError("etcd has granted no lease")

        self._leases[number].set_result(await asyncio.gather(*map(lock, range(self._each))))

    async def _watch(self, channel: grpc.aio.Channel, number: int, first: int) -> None:
        prefixes = [b"devices/%d/%d/" % (number, index) for index in range(self._each)]
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
            stream = channel.stream_stream("/etcdserverpb.Watch/Watch")()
            for prefix in prefixes:
                await stream.write(encode({1: encode({1: prefix, 2: prefix[:-1] + b"0", 3: first})}))
            async for reply in stream:
                self._notified.update(decode(decode(event)[2][0])[1][0] for event in decode(reply)[11])

    async def _keep_alive(self, channel: grpc.aio.Channel, number: int) -> None:
        leases = await asyncio.shield(self._leases[number])
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
            stream = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")()
            while True:
                for lease in leases:
                    await stream.write(encode({1: lease}))
                for lease in leases:
                    reply = await stream.read()
                    if reply is grpc.aio.EOF:
                        return
                    if not decode(reply)[3]:
                        self._lost.add(lease)
                await asyncio.sleep(self._ttl / 3)
