"""A value that is too large is told the limit that applies, whichever layer refuses it."""

import pytest

import coterie
from support.waiting import TIMEOUT

LIMIT = 3 << 19


@pytest.mark.slow
@pytest.mark.parametrize("size", [LIMIT, 5 << 20, 20 << 20])
def test_every_client_names_the_same_limit(tmp_path, connect, size):
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, timeout=TIMEOUT) as member,
        coterie.connect(member.url, timeout=TIMEOUT) as remote,
    ):
        for client in (member, connect(), remote):
            for write in (
                lambda kv, value: kv.put("key", value),
                lambda kv, value: kv.put("key", value, ttl=60),
                lambda kv, value: kv.put_many({"key": value}),
                lambda kv, value: kv.transaction().put("key", value).commit(),
            ):
                with pytest.raises(coterie.RequestError, match=f"at most {LIMIT} are allowed"):
                    write(client.kv, bytes(size))
                write(client.kv, bytes(LIMIT - 200))
