"""A member of a cluster, for an event loop: `coterie.aio.Member` and `coterie.aio.embed`."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import time
from collections.abc import Generator
from datetime import timedelta
from typing import Any, Self

from coterie._base.awaitables import POLL_INTERVAL, in_thread
from coterie._base.exports import public
from coterie._cluster.client.arguments import seconds
from coterie._cluster.client.asyncio_primitives import ClientCore
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.kept import keep_with_core, let_go_of_core
from coterie._cluster.client.members_async import Members
from coterie._cluster.client.members_sync import Members as BlockingMembers
from coterie._cluster.connect.client_async import Client
from coterie._cluster.member import member as blocking
from coterie._cluster.member.embedded import EmbeddedHost, open_embedded
from coterie.exceptions import StoppedError, UnavailableError


@public("coterie.aio")
class Member(Client):
    """One member of a cluster, in this process, which starts and stops without blocking the event loop.

    It takes the arguments of `coterie.Member`, and starts with ``async with`` or ``await``. From then on it is also a
    `Client`. If you cancel the start or `close`, no member is left running.

    Examples
    --------
    >>> import asyncio, tempfile
    >>> import coterie.aio
    >>> async def main(directory):
    ...     async with coterie.aio.Member("a", listen="127.0.0.1:0", data_dir=directory) as member:
    ...         _ = await member.kv.put("color", "green")
    ...         print(await member.wait_for_leader(), await member.kv.get("color"))
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     asyncio.run(main(directory))
    a b'green'
    """

    def __init__(self, name: str, **options: Any) -> None:
        # Check the option names now. Their values are checked when the member starts.
        arguments = inspect.signature(blocking.Member).bind(name, **options)
        arguments.apply_defaults()
        self._name = name
        self._options = options
        self._grace = arguments.arguments["grace"]
        self._running: blocking.Member | None = None
        self._changing = asyncio.Lock()

    async def start(self) -> Self:
        """Start the member, unless it is already running. Raises the same errors as `coterie.Member`."""

        def start() -> None:
            member = blocking.Member(self._name, **self._options)
            self._running = member
            timeout = context_of(member).timeout
            core = ClientCore(blocking.runtime_of(member).core.client(self._grace), timeout)
            Client.__init__(self, f"member:{member.name}", core, timeout)
            keep_with_core(self, core)
            self.members = _Members(core, timeout, member.members)

        async with self._changing:
            if self._running is None:
                try:
                    await in_thread(start)
                except BaseException:
                    await self._close()
                    raise
            blocking.runtime_of(self._started()).status()  # raises if closed: a member cannot restart
        return self

    def _started(self) -> blocking.Member:
        if self._running is None:
            raise StoppedError(f"the member {self._name!r} has not started: use `async with`, or await it")
        return self._running

    @property
    def name(self) -> str:
        """The member's name."""
        return self._name

    @property
    def address(self) -> str:
        """``host:port`` where the member listens."""
        return self._started().address

    @property
    def url(self) -> str:
        """The addresses of all members that this one knows, for `connect`."""
        return self._started().url

    @property
    def role(self) -> str:
        """The member's current role; see `coterie.Member.role`."""
        return self._started().role

    async def wait_for_leader(self, timeout: float | timedelta = 10.0) -> str:
        """Wait until this member knows of a leader, and return its name. Raise `UnavailableError` after `timeout` seconds."""
        timeout = seconds("timeout", timeout, or_zero=True)
        until = time.monotonic() + timeout
        while True:
            try:
                return self._started()._await_leader(0, timeout)  # noqa: SLF001 - this class wraps that one
            except UnavailableError:
                if time.monotonic() > until:
                    raise
            await asyncio.sleep(POLL_INTERVAL)

    async def wait_closed(self) -> None:
        """Wait until the member has stopped. If a failure stopped it, such as a disk error, raise that error."""
        runtime = blocking.runtime_of(self._started())
        while not runtime.core.has_ended():  # noqa: ASYNC110 - the member's threads never call Python
            await asyncio.sleep(10 * POLL_INTERVAL)
        runtime.raise_if_failed()

    async def close(self) -> None:
        """Shut the member down cleanly, as `coterie.Member.close` does. Closing twice is allowed."""
        async with self._changing:
            await self._close()

    async def _close(self) -> None:
        if self._running is not None:
            try:
                let_go_of_core(self._core)
                await super().close()
            finally:
                await in_thread(self._running.close)

    def __await__(self) -> Generator[object, None, Self]:
        return self.start().__await__()

    async def __aenter__(self) -> Self:
        return await self.start()

    def __getattr__(self, name: str) -> Any:
        # A member gets the client's attributes only when it starts. Until then, raise an error that says so.
        private = ("_core", "_timeout", "_capabilities", "_reentrances_lock", "_counters")
        if name in ("kv", "members", "roles", *private):
            self._started()
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def __repr__(self) -> str:
        return f"<Member {self._name!r}: not started>" if self._running is None else repr(self._running)


class _Members(Members):
    """The attribute `members` of a `Member`. The blocking member forwards changes to the leader."""

    def __init__(self, core: ClientCore, timeout: float, blocking_members: BlockingMembers) -> None:
        super().__init__(core, timeout)
        self._blocking = blocking_members

    async def _ask_leader(self, change: str, *arguments: object) -> None:
        await in_thread(functools.partial(blocking.ask_leader, self._blocking, change, *arguments))


def embed(name: str, *, data_dir: str | os.PathLike[str], **options: Any) -> Client:
    """Like `coterie.embed`, but return an asyncio client. Call it at import time, before the event loop runs.

    Notes
    -----
    ``async with client`` reopens a closed client, as it does one from `connect`. The client's `kv`, locks, queues,
    cached functions, shared objects and counters then work again, and balancers follow the services that you have
    not closed. You must create its leases, watches, mirrors, services and barriers again, and register your
    addresses again. A ``memory:`` store is empty after reopening, unless another client has kept it open.

    Examples
    --------
    >>> import asyncio, socket, tempfile
    >>> import coterie.aio
    >>> with socket.create_server(("127.0.0.1", 0)) as unused:
    ...     listen = f"127.0.0.1:{unused.getsockname()[1]}"
    >>> async def main(client):
    ...     async with client:
    ...         print(await client.kv.get("color"))
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     asyncio.run(main(coterie.aio.embed("a", listen=listen, data_dir=directory)))
    None
    """
    client: Client = open_embedded(EmbeddedClient, Client, name, data_dir, options)
    return client


class EmbeddedClient(Client):
    """The client that `coterie.aio.embed` returns."""

    _host: EmbeddedHost

    async def _reopen(self) -> None:
        try:
            await in_thread(self._host.resume)
            await super()._reopen()
        except BaseException:
            await in_thread(self._host.stop)
            raise

    async def close(self) -> None:
        """Close the client, and let another process take over the member."""
        try:
            await super().close()
        finally:
            await in_thread(self._host.stop)
