"""A Redis server that cannot keep locks and keys is refused. One that is small, full or set back keeps them."""

from __future__ import annotations

import os
import pickle
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
import redis

import coterie
from coterie._cluster.backends.redis.locks import RedisCore
from coterie._cluster.backends.server import NoAnswer
from support.waiting import eventually


@pytest.fixture
def server(tmp_path, kind_of):
    with kind_of("redis")(tmp_path) as server:
        yield server


@pytest.fixture
def admin(server):
    with redis.Redis.from_url(server.url) as admin:
        yield admin


def configure(admin, settings):
    for name, value in settings.items():
        admin.config_set(name, value)


def as_user(server, admin, rules):
    admin.execute_command("ACL", "SETUSER", "app", "on", ">pw", *rules.split())
    return server.url.replace("//", "//app:pw@")


def works(url):
    with coterie.connect(url, timeout=30) as client, client.lock("job"):
        client.kv["color"] = b"red"
        return client.kv["color"] == b"red"


def refusal(call):
    try:
        call()
    except coterie.ConfigError as error:
        return str(error)
    return None


NO_LOG = {"appendonly": "no"}
EVICTS = {"maxmemory": "50mb", "maxmemory-policy": "volatile-lru"}


@pytest.mark.parametrize(
    ("settings", "remedy", "option", "insufficient"),
    [
        (NO_LOG, "appendonly yes", "data-loss", "eviction"),
        (EVICTS, "maxmemory-policy noeviction", "eviction", "data-loss"),
        (NO_LOG | EVICTS, "appendonly yes.*noeviction", "data-loss,eviction", "eviction"),
    ],
)
def test_each_risk_is_refused_until_the_address_accepts_it(
    server, admin, settings, remedy, option, insufficient
):
    configure(admin, settings)
    with coterie.connect(server.url, timeout=30) as client:
        for call in (client.lock("job").acquire, lambda: client.kv.put("a", "1"), lambda: client.kv.get("a")):
            with pytest.raises(coterie.ConfigError, match=rf"{remedy}.* add \?accept={option} to"):
                call()
    assert refusal(lambda: works(f"{server.url}?accept={insufficient}"))
    assert admin.keys() == []
    assert works(f"{server.url}/1?accept={option}")


@pytest.mark.parametrize("options", ["", "?db=1", "?accept=eviction"])
def test_commands_and_other_processes_take_the_remedy_as_it_is_shown(server, admin, options):
    configure(admin, NO_LOG | EVICTS)

    def run(url, *arguments):
        variables = os.environ | {"COTERIE_URL": url}
        return subprocess.run(
            [sys.executable, *arguments], env=variables, capture_output=True, text=True, check=False
        )

    refused = run(server.url + options, "-m", "coterie", "put", "color", "red")
    assert refused.returncode
    url = server.url + options + re.search(r"add (\S+) to the address", refused.stderr)[1]
    assert run(url, "-m", "coterie", "put", "color", "red").returncode == 0
    assert run(url, "-m", "coterie", "lock", "job", "--", "true").returncode == 0
    with coterie.connect(url) as client:
        program = f"import pickle; print(pickle.loads({pickle.dumps(client)!r}).kv['color'].decode())"
        assert run("", "-c", program).stdout == "red\n"


def lose_an_answer(monkeypatch, then):
    """Let the next change take effect without an answer, and call `then`."""
    run = RedisCore.run

    def lose(*arguments):
        monkeypatch.undo()
        run(*arguments)
        then()
        raise NoAnswer("cut", sent=True)

    monkeypatch.setattr(RedisCore, "run", lose)


def test_a_change_whose_repetition_is_refused_has_an_unknown_outcome(server, admin, monkeypatch):
    with coterie.connect(server.url, timeout=30) as client:
        lose_an_answer(monkeypatch, lambda: (configure(admin, NO_LOG), server.cut()))
        with pytest.raises(coterie.UnknownOutcomeError, match="append-only"):
            client.kv["color"] = b"red"


@pytest.mark.parametrize("others", [0, 1])
def test_a_repeated_change_takes_effect_once_after_the_server_has_lost_data(
    server, admin, monkeypatch, others
):
    with coterie.connect(server.url, timeout=30) as client:
        for _ in range(5):
            client.kv["other"] = b""
        admin.flushall()
        for _ in range(others):
            client.kv["other"] = b""
        lose_an_answer(monkeypatch, admin.ping)
        client.kv["color"] = b"red"
        assert client.kv.entry("color").version == 1


def test_a_policy_without_a_memory_limit_is_no_risk(server, admin):
    admin.config_set("maxmemory-policy", "allkeys-lru")
    assert works(server.url)


def test_settings_that_cannot_be_read_are_refused(server, admin):
    url = as_user(server, admin, "~* +@all -info")
    with pytest.raises(coterie.ConfigError, match=r"\+info.*accept=data-loss,eviction"):
        works(url)
    assert works(f"{url}?accept=eviction&accept=data-loss")


def test_an_unknown_risk_is_a_wrong_address(server):
    with pytest.raises(coterie.ConfigError, match="accept= takes data-loss or eviction"):
        coterie.connect(f"{server.url}?accept=all")


def test_a_server_that_restarts_without_its_log_is_refused(server):
    with coterie.connect(server.url, timeout=30) as one, coterie.connect(server.url, timeout=30) as other:
        lock = one.lock("job", ttl=3)
        lock.acquire()
        assert not other.lock("job").acquire(blocking=False)
        server.stop()
        server.options = ["--appendonly", "no"]
        server.start()
        with pytest.raises(coterie.ConfigError, match="append-only"):
            other.lock("job").acquire(blocking=False)
        assert lock.lost.wait(30)


def test_a_change_of_the_settings_is_noticed_on_an_open_connection(server, admin):
    with coterie.connect(server.url, timeout=30) as client:
        client.kv["a"] = b"1"
        configure(admin, EVICTS)
        eventually(lambda: refusal(lambda: client.kv.get("a")))
        admin.config_set("maxmemory-policy", "noeviction")
        assert client.kv["a"] == b"1"


def test_a_server_that_is_reading_its_log_is_waited_for(server, admin):
    with admin.pipeline(transaction=False) as pipeline:
        for number in range(5000):
            pipeline.set(number, "")
        pipeline.execute()
    server.stop()
    server.options = ["--key-load-delay", "300"]
    server.start(waits=False)
    assert works(server.url)


@pytest.mark.parametrize("rules", ["~* +@all", "~* +@all -time"])
def test_tokens_grow_although_the_counter_is_lost_or_set_back(server, admin, rules):
    tokens = []
    with coterie.connect(as_user(server, admin, rules), timeout=30) as client:
        for lose in (admin.flushall, lambda: admin.set("coterie:tokens", tokens[0]), admin.ping):
            for _ in range(3):
                with client.lock("job") as lock:
                    tokens.append(lock.token)
            time.sleep(0.002)  # without `TIME`, the clock has only milliseconds
            lose()
    assert tokens == sorted(set(tokens))


def test_tokens_grow_after_a_restart_without_data(server):
    with coterie.connect(server.url, timeout=30) as client:
        with client.lock("job") as lock:
            before = lock.token
        server.lose_data()
        with client.lock("job") as lock:
            assert lock.token > before


def test_tokens_follow_a_counter_that_is_ahead_of_the_clock(server, admin):
    admin.set("coterie:tokens", 2**52)
    with coterie.connect(server.url, timeout=30) as client, client.lock("job") as lock:
        assert lock.token == 2**52 + 1
        assert admin.incr("coterie:tokens") == 2**52 + 2


def test_released_locks_leave_only_the_counter(server, admin):
    with coterie.connect(server.url, timeout=30) as client:
        for number in range(20):
            with client.lock(f"order/{number}"):
                pass
        eventually(lambda: admin.keys() == [b"coterie:tokens"])


def test_the_history_takes_a_tenth_of_the_memory_also_with_short_lived_clients(server, admin):
    admin.config_set("maxmemory", "10mb")
    for _ in range(60):
        with coterie.connect(server.url, timeout=30) as client:
            client.kv["status"] = b"x" * 50_000
    assert 500_000 < admin.memory_usage("coterie:changes", samples=0) < 1_600_000


@pytest.mark.parametrize(
    "write", [lambda client: client.kv.put("a", ""), lambda client: client.lock("a").acquire()]
)
def test_the_history_makes_room_on_a_full_server(server, admin, write):
    with coterie.connect(server.url, timeout=30) as client:
        revisions = [client.kv.put("status", b"x" * 100_000) for _ in range(60)]
        admin.config_set("maxmemory", "6mb")
        assert write(client)
        assert next(client.watch(start_revision=revisions[-1])).key == b"status"
        with pytest.raises(coterie.CompactedError):
            next(client.watch(start_revision=revisions[0]))


def test_one_large_deletion_does_not_keep_a_server_full(server, admin):
    with coterie.connect(server.url, timeout=30) as client:
        client.kv.put_many({f"large/{number}": b"x" * 500_000 for number in range(20)})
        admin.config_set("maxmemory", "8mb")
        with pytest.raises(coterie.QuotaError, match="raise its maxmemory"):
            client.kv["color"] = b"red"
        deleted = client.kv.transaction().delete(prefix="large/").commit().revision
        client.kv["color"] = b"red"
        assert next(client.watch(start_revision=deleted + 1)).key == b"color"
        with pytest.raises(coterie.CompactedError):
            next(client.watch(start_revision=deleted))


def fail_a_snapshot(admin):
    admin.config_set("save", "3600 1")
    Path(admin.config_get("dir")["dir"], "dump.rdb").mkdir()
    admin.bgsave()
    eventually(lambda: admin.info()["rdb_last_bgsave_status"] == "err")


@pytest.mark.parametrize(
    "refuse_writes",
    [
        fail_a_snapshot,
        lambda admin: admin.config_set("min-replicas-to-write", 1),
        lambda admin: admin.config_set("maxmemory", 1),
    ],
)
def test_reads_work_while_writes_are_refused(server, admin, refuse_writes):
    with coterie.connect(server.url, timeout=10) as client, coterie.connect(server.url, timeout=10) as later:
        revision = client.kv.put("color", "red")
        refuse_writes(admin)
        for reader in (client, later):
            assert reader.kv.get("color") == b"red"
            assert reader.kv.count() == 1
            assert reader.kv.transaction().get("color").commit().succeeded
            assert reader.election("boss").leader() is None
            assert next(reader.watch("color", start_revision=revision)).value == b"red"
