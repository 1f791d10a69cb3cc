"""A member inside a web service whose workers have event loops."""

from __future__ import annotations

import os
from typing import Any

from coterie._base.awaitables import in_thread
from coterie._cluster.connect.asynchronous import Client
from coterie._cluster.member.embedded import Host, open_embedded


def embed(name: str, *, data_dir: str | os.PathLike[str], **options: Any) -> Client:
    """Like `coterie.embed`, but return an asyncio client. Call it at import time, before the event loop runs.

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

    _host: Host

    async def close(self) -> None:
        """Close the client, and let another process take over the member."""
        try:
            await super().close()
        finally:
            await in_thread(self._host.stop)
