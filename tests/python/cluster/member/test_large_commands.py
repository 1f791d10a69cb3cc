"""A command that touches very many keys runs beside the member's thread, and is still atomic and in order."""

import asyncio

import pytest

import coterie
import coterie.aio
from support.waiting import TIMEOUT

KEYS = 20_000


@pytest.mark.slow
@pytest.mark.ci
def test_requests_around_a_large_deletion_keep_their_order(tmp_path):
    async def delete(url):
        async with coterie.aio.connect(url, timeout=TIMEOUT) as client:
            kv = client.kv
            revision = await kv.put_many((f"many/{number}", "") for number in range(KEYS))
            async with client.lock("job") as lock, client.watch("many/", revision + 1) as watch:
                deleting = asyncio.ensure_future(kv.delete(prefix="many/"))
                await asyncio.sleep(0)
                writes, counts = [], set()
                while not deleting.done():
                    writes.append(asyncio.ensure_future(kv.put("many/later", str(len(writes)))))
                    counts.add(await kv.count("many/1"))
                last = max(await asyncio.gather(*writes))
                assert (await deleting, await kv.get("many/later")) == (KEYS, b"%d" % (len(writes) - 1))
                assert counts <= {11_111, 0}
                events = await watch.next_batch(TIMEOUT)
                assert [event.kind for event in events[:KEYS]] == ["delete"] * KEYS
                await client.compact(last)
                assert (await kv.count("many/"), lock.lost.is_set()) == (1, False)

    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        asyncio.run(delete(member.url))
