"""A key with a `ttl` has a deadline that no stall, election or restart changes."""

import asyncio
import math
import time
from datetime import timedelta

import pytest

import coterie
import coterie.aio
from support.waiting import TIMEOUT, eventually

HOUR = 3600


@pytest.fixture
def kv():
    with coterie.connect("memory:", timeout=TIMEOUT) as client:
        yield client.kv


def test_the_remaining_time_can_be_read(kv):
    kv.put("code", "1234", ttl=timedelta(hours=1))
    kv.put("color", "red")
    assert HOUR - TIMEOUT < kv.ttl("code") <= HOUR
    assert kv.ttl("color") == math.inf
    assert kv.ttl("size") is None


def test_a_key_of_a_lease_has_the_time_of_the_lease_until_it_gets_its_own():
    with coterie.connect("memory:", timeout=TIMEOUT) as client:
        with client.lease(HOUR) as lease:
            lease.put("worker", "up")
            assert client.kv.ttl("worker") == HOUR
            assert client.kv.expire("worker", 3 * HOUR)
        assert client.kv.ttl("worker") > 2 * HOUR


def test_a_key_gets_a_new_time_and_keeps_its_value(kv):
    kv.put("code", "1234", ttl=HOUR)
    assert kv.expire("code", 3 * HOUR)
    assert kv.ttl("code") > 2 * HOUR
    assert kv.expire("code", None)
    assert (kv["code"], kv.ttl("code")) == (b"1234", math.inf)
    assert not kv.expire("other", HOUR)
    assert "other" not in kv


def test_a_key_is_set_with_a_ttl_only_if_it_is_as_expected(kv):
    assert kv.compare_and_swap("code", None, "1", ttl=HOUR)
    assert not kv.compare_and_swap("code", None, "2", ttl=9 * HOUR)
    assert kv.ttl("code") <= HOUR
    assert kv.compare_and_swap("code", "1", "2", ttl=3 * HOUR)
    assert kv.compare_and_swap("code", kv.entry("code"), "3", ttl=5 * HOUR)
    assert (kv["code"], kv.ttl("code") > 4 * HOUR) == (b"3", True)
    with pytest.raises(coterie.ConfigError, match="deleted cannot expire"):
        kv.compare_and_swap("code", "3", None, ttl=HOUR)


def test_a_swap_with_the_remaining_time_keeps_the_limit_and_revives_no_key(kv):
    kv.put("cart", "1", ttl=HOUR)
    assert kv.compare_and_swap("cart", kv.entry("cart"), "2", ttl=kv.ttl("cart"))
    assert HOUR - TIMEOUT < kv.ttl("cart") <= HOUR

    revision = kv.put("cart", "3", ttl=0.01)
    entry = kv.entry("cart", revision=revision)
    eventually(lambda: "cart" not in kv)
    assert not kv.compare_and_swap("cart", entry, "4", ttl=kv.ttl("cart"))
    assert "cart" not in kv


@pytest.mark.parametrize("limit", [None, HOUR])
def test_each_remaining_time_can_be_passed_as_a_ttl(kv, limit):
    kv.put("cart", "", ttl=limit)
    left = kv.ttl("cart")
    for write in (
        lambda: kv.put("cart", "", ttl=left),
        lambda: kv.expire("cart", left),
        lambda: kv.compare_and_swap("cart", "", "", ttl=left),
        lambda: kv.transaction().put("cart", "", ttl=left).commit(),
    ):
        kv.put("cart", "", ttl=9 * HOUR)
        write()
        assert kv.ttl("cart") == pytest.approx(left, abs=TIMEOUT)


def test_both_branches_of_a_transaction_take_a_ttl(kv):
    for _ in range(2):
        steps = kv.transaction().require("first", exists=False).put("first", "", ttl=HOUR)
        steps.otherwise.put("second", "", ttl=HOUR)
        steps.commit()
    assert max(kv.ttl("first"), kv.ttl("second")) <= HOUR


@pytest.mark.parametrize("ttl", [0, -1, math.nan, True, "60"])
def test_a_wrong_ttl_is_refused_everywhere(kv, ttl):
    for call in (
        lambda: kv.put("code", "", ttl=ttl),
        lambda: kv.expire("code", ttl),
        lambda: kv.compare_and_swap("code", None, "", ttl=ttl),
        lambda: kv.transaction().put("code", "", ttl=ttl),
    ):
        with pytest.raises((coterie.ConfigError, TypeError)):
            call()


READS = {
    "get": lambda kv: kv.get("code") is not None,
    "range": lambda kv: bool(kv.range("co")),
    "count": lambda kv: kv.count("co") > 0,
    "ttl": lambda kv: kv.ttl("code") is not None,
    "expire": lambda kv: kv.expire("code", HOUR),
    "condition": lambda kv: kv.transaction().require("code", exists=True).commit().succeeded,
}


@pytest.mark.slow
@pytest.mark.parametrize("read_lease", [None, 0.1])
def test_no_call_sees_a_key_after_its_time(read_lease):
    with coterie.Cluster(3, timeout=TIMEOUT, read_lease=read_lease) as cluster:
        for number in range(3):
            kv = cluster.member(number).kv
            for name, exists in READS.items():
                kv.put("code", "1234", ttl=0.005)
                time.sleep(0.007)
                assert not exists(kv), (number, name)


def test_a_watch_reports_the_expiry_although_nobody_reads_the_key():
    with coterie.connect("memory:") as client, client.watch("code") as watch:
        client.kv.put("code", "1234", ttl=0.01)
        assert [next(watch).kind, next(watch).kind] == ["put", "delete"]


def test_expiring_keys_use_no_leases(tmp_path):
    async def log_in(url):
        async with coterie.aio.connect(url, timeout=TIMEOUT) as client:
            await asyncio.gather(*(client.kv.put(f"sessions/{number}", "", ttl=HOUR) for number in range(50)))
            return await client.status()

    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, leases_max=2) as member:
        status = asyncio.run(log_in(member.url))
    assert (status.keys, status.leases) == (50, 0)


@pytest.mark.slow
@pytest.mark.parametrize("snapshot_entries", [2, 10_000])
def test_a_restart_changes_no_deadline(tmp_path, snapshot_entries):
    options = {"listen": "127.0.0.1:0", "data_dir": tmp_path, "snapshot_entries": snapshot_entries}
    with coterie.Member("a", timeout=TIMEOUT, **options) as member:
        member.kv.put("long", "", ttl=HOUR)
        member.kv.put("short", "", ttl=0.2)
        written = time.monotonic()
    time.sleep(0.2)
    with coterie.Member("a", timeout=TIMEOUT, **options) as member:
        assert "short" not in member.kv
        passed = time.monotonic() - written
        assert HOUR - TIMEOUT < member.kv.ttl("long") <= HOUR - passed + 0.01


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.unix("pause")
def test_a_stall_gives_a_key_no_more_time():
    with (
        coterie.Cluster(1, processes=True, timeout=TIMEOUT) as cluster,
        cluster.connect(timeout=TIMEOUT) as client,
    ):
        client.kv.put("code", "1234", ttl=0.5)
        cluster.pause(0)
        time.sleep(0.6)
        cluster.resume(0)
        assert "code" not in client.kv
