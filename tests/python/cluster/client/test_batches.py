"""Puts of concurrent tasks travel in batches, and have the results and effects of single puts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest

import coterie.aio
from coterie import AuthError, Cluster, QuotaError, RequestError, _coterie
from support.waiting import TIMEOUT, eventually

Call = Callable[[], Coroutine[Any, Any, Any]]


@asynccontextmanager
async def connected(cluster: Cluster, user: str | None = None) -> AsyncIterator[coterie.aio.Client]:
    """A client that has a session, and knows whether the members support batches."""
    secret = (
        cluster.secret if user is None else _coterie.named_secret(user, "coterie", cluster.secret).encode()
    )
    async with coterie.aio.connect(cluster.url, secret=secret, timeout=TIMEOUT) as client:
        await client.kv.put_many({"ann/a": "", "ann/b": ""})
        yield client


def corked(client: coterie.aio.Client, calls: list[Call]) -> Awaitable[list[Any]]:
    """Start calls as tasks do that were woken together. A call's exception becomes its result."""
    client.kv._core.compiled.cork(True)
    results = asyncio.gather(*(call() for call in calls), return_exceptions=True)
    asyncio.get_running_loop().call_soon(client.kv._core.compiled.cork, False)
    return results


@pytest.mark.slow
def test_each_put_of_many_tasks_gets_its_own_revision() -> None:
    async def work(client: coterie.aio.Client, name: int) -> dict[bytes, int]:
        keys = [f"key/{name}/{number}".encode() for number in range(20)]
        return {key: await client.kv.put(key, key) for key in keys}

    async def main() -> None:
        async with coterie.aio.connect(cluster.url, secret=cluster.secret, timeout=TIMEOUT) as client:
            told = await asyncio.gather(*(work(client, name) for name in range(100)))
            stored = await client.kv.range("key/")
            assert {each.value: each.mod_revision for each in stored} == {
                key: revision for revisions in told for key, revision in revisions.items()
            }
            assert (await client.status()).committed < 2000

    with Cluster(1) as cluster:
        asyncio.run(main())


def test_a_failed_put_fails_alone_and_with_its_own_error() -> None:
    async def main() -> None:
        async with connected(cluster, "ann") as client:
            keys = ["bob/1", "ann/1", "ann/2", "bob/2", "ann/3", "carl/1"]
            results = await corked(client, [partial(client.kv.put, key, "") for key in keys])
            for key, result in zip(keys, results, strict=True):
                if entry := admin.kv.entry(key):
                    assert result == entry.mod_revision
                else:
                    assert isinstance(result, AuthError)
                    assert f'may not write "{key}"' in str(result)
            assert admin.kv.count("") == 5
        async with connected(cluster) as client:
            items = [("a", b""), ("", b""), ("b", b""), *((f"c/{n}", bytes(30_000)) for n in range(50))]
            first, empty, second, *rest = await corked(
                client, [partial(client.kv.put, *each) for each in items]
            )
            assert (first + 1, type(empty)) == (second, RequestError)
            count = admin.kv.count("c/")
            assert 0 < count < 50
            assert rest[:count] == list(range(second + 1, second + 1 + count))
            assert all(isinstance(each, QuotaError) for each in rest[count:])

    with Cluster(1, quota=1 << 20) as cluster, cluster.connect(timeout=TIMEOUT) as admin:
        admin.roles.grant("ann", write="ann/")
        admin.roles.enable()
        asyncio.run(main())


def test_puts_keep_their_order_among_other_commands() -> None:
    async def main() -> None:
        async with connected(cluster) as client:
            put, delete = partial(client.kv.put, "key"), partial(client.kv.delete, "key")
            values = ["1", "2", None, "3", "x" * 100_000, "4", "5", None] * 40
            watch = admin.watch("key", await client.kv.put("first", "") + 1)
            await corked(client, [delete if value is None else partial(put, value) for value in values])
            seen = [event.value or None for _, event in zip(values, watch, strict=False)]
            assert seen == [value and value.encode() for value in values]

    with Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as admin:
        asyncio.run(main())


@pytest.mark.parametrize("closes", [False, True])
def test_a_put_is_sent_although_the_event_loop_is_blocked_or_the_client_closes(closes: bool) -> None:
    async def block() -> None:
        eventually(lambda: "key" in admin.kv)

    async def main() -> None:
        async with connected(cluster) as client:
            _, result = await corked(
                client, [partial(client.kv.put, "key", ""), client.close if closes else block]
            )
            assert result is None
            await block()

    with Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as admin:
        asyncio.run(main())


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_each_put_keeps_its_own_timeout() -> None:
    async def main() -> None:
        async with connected(cluster) as client:
            cluster.pause(0)
            asyncio.get_running_loop().call_later(1, cluster.resume, 0)
            calls = [partial(client.kv.put, "key", "", timeout=each) for each in (0.1, TIMEOUT, 0.1, TIMEOUT)]
            results = await corked(client, calls)
            assert [type(each) for each in results] == [coterie.UnknownOutcomeError, int] * 2

    with Cluster(1, processes=True) as cluster:
        asyncio.run(main())


@pytest.mark.slow
def test_each_put_takes_effect_once_while_leaders_are_killed() -> None:
    def kill_leaders() -> None:
        for _ in range(3):
            time.sleep(0.3)
            cluster.kill(leader := cluster.wait_for_leader(TIMEOUT))
            cluster.restart(leader)

    async def work(client: coterie.aio.Client, key: str, killing: asyncio.Future[None]) -> tuple[int, int]:
        count = revision = 0
        while not killing.done():
            count, revision = count + 1, await client.kv.put(key, "")
        return count, revision

    async def main() -> None:
        async with connected(cluster) as client:
            killing = asyncio.ensure_future(asyncio.to_thread(kill_leaders))
            told = await asyncio.gather(*(work(client, f"key/{name:03}", killing) for name in range(200)))
            await killing
            assert [(each.version, each.mod_revision) for each in await client.kv.range("key/")] == told

    with Cluster(3, processes=True) as cluster:
        asyncio.run(main())
