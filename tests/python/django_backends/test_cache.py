"""The backend for Django's cache. `tests/peers/downstream/test_django_cache.py` runs Django's own cases against it."""

import asyncio
import contextlib
import itertools
import math
import os
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie._cluster.connect import following
from coterie.django import Cache, _cache, _space
from coterie.tasks import Tasks
from support.cluster.quota import fill_store, make_room
from support.programs import output_of, read_program
from support.waiting import eventually

HOME = "coterie/django-cache/"
QUOTA = 2_000_000


@pytest.fixture(autouse=True)
def close_clients():
    """Close the clients that caches keep for the life of their process."""
    yield
    _cache._spaces.get().clear()
    while following._shared_clients.get():
        following._shared_clients.get().popitem()[1].close()


@pytest.fixture
def url():
    return f"memory:{uuid.uuid4()}"


@pytest.fixture
def client(url):
    with coterie.connect(url) as client:
        yield client


@pytest.fixture
def cache(url):
    return Cache(url, {})


@pytest.fixture
def member(tmp_path, request):
    """A member with a small quota. A parameter gives further settings."""
    settings = {"quota": QUOTA, "segment_bytes": 1 << 20, **getattr(request, "param", {})}
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data", **settings) as member:
        yield member


def ttl_of(client, key):
    return client.kv.ttl(f"{HOME}default//:1:{key}")


def test_timeouts_become_deadlines(cache, client):
    cache.set("default", 1)
    cache.set("never", 1, None)
    cache.set("huge", 1, sys.maxsize)
    cache.set_many({"many": 1}, 50)
    assert 200 < ttl_of(client, "default") <= 300
    assert 0 < ttl_of(client, "many") <= 50
    assert ttl_of(client, "never") == ttl_of(client, "huge") == math.inf
    assert cache.touch("never", 20)
    assert cache.touch("default", None)
    assert (cache.incr("never"), cache.decr("default")) == (2, 0)
    assert 0 < ttl_of(client, "never") <= 20
    assert ttl_of(client, "default") == math.inf


@pytest.mark.parametrize("timeout", [0, -1])
def test_a_timeout_that_is_over_removes_the_old_value(cache, timeout):
    cache.set_many(dict.fromkeys("abcd", "old"))
    cache.set("a", "new", timeout)
    assert cache.set_many({"b": "new"}, timeout) == []
    assert cache.touch("c", timeout)
    assert not cache.add("d", "new", timeout)
    assert cache.add("e", "new", timeout)
    assert cache.get_many("abcde") == {"d": "old"}


def test_a_busy_counter_expires(cache):
    cache.set("hits", 0, 0.2)
    until = time.monotonic() + 30

    def count():
        while time.monotonic() < until:
            cache.incr("hits")

    with pytest.raises(ValueError, match="not found"):
        count()
    assert cache.add("hits", 0)


def test_threads_share_a_client_and_lose_no_increment():
    def count(_):
        cache = Cache("memory:", {})  # each client of this address has its own store
        is_first = cache.add("hits", 0)
        totals = [asyncio.run(cache.aincr("hits")) for _ in range(5)] + [
            cache.incr("hits") for _ in range(20)
        ]
        cache.close()
        return is_first, totals

    with ThreadPoolExecutor(4) as threads:
        firsts, totals = zip(*threads.map(count, range(4)), strict=True)
    assert sum(firsts) == 1
    assert sorted(itertools.chain(*totals)) == list(range(1, 101))


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_forked_processes_lose_no_increment(member):
    program = """
import multiprocessing
from coterie.django import Cache
cache = Cache("", {})
cache.set("parent", 1)
def count(_):
    is_first = cache.add("hits", 0)
    for _ in range(100):
        cache.incr("hits")
    return is_first
with multiprocessing.get_context("fork").Pool(4) as pool:
    print(sum(pool.map(count, range(4))), cache.get("hits"))
"""
    assert output_of("-c", program, env={"COTERIE_URL": member.url}) == "1 400\n"


def test_many_keys_pass_the_limits_of_a_transaction_in_few_writes(cache, client):
    data = {f"small{n}": n for n in range(300)} | {f"large{n}": bytes(900_000) for n in range(6)}
    before = client.status().revision
    assert cache.set_many(data) == []
    assert client.status().revision - before <= 9
    assert cache.get_many([*data, "missing"]) == data
    cache.delete_many([*data, *data])
    assert client.kv.count(HOME) == 0


def test_get_many_reads_from_a_member_without_adding_to_its_log(member):
    cache = Cache(member.url, {})
    data = {f"key{number}": number for number in range(300)}
    cache.set_many(data, None)
    with coterie.connect(member.url) as client, ThreadPoolExecutor(4) as threads:
        before = client.status().committed
        assert list(threads.map(cache.get_many, [["missing", *data]] * 8)) == [data] * 8
        assert client.status().committed - before < 8
    cache._client().close()


def test_get_many_raises_when_no_member_answers(member, monkeypatch):
    cache = Cache(member.url, {})
    monkeypatch.setattr(cache._client(), "_timeout", 0.1)
    member.close()
    with pytest.raises(coterie.UnavailableError):
        cache.get_many("abc")


def test_clear_spares_other_caches_keys_locks_and_jobs(url, cache, client):
    others = [Cache(url, {"KEY_PREFIX": prefix}) for prefix in ("a", "/", ":1")]
    others.append(Cache(url, {"OPTIONS": {"name": "sessions"}}))
    for each in [cache, *others]:
        each.set("key", 1)
    cache.set("key", 1, version=2)
    client.kv["key"] = "mine"
    job = Tasks("shop", client).task(abs).enqueue(1)
    with client.lock("lock") as lock:
        cache.clear()
        assert lock.key in client.kv
    assert (cache.get("key"), cache.get("key", version=2)) == (None, None)
    assert [each.get("key") for each in others] == [1] * 4
    assert (client.kv["key"], job.status()) == (b"mine", "waiting")


def test_a_value_that_cannot_be_stored_removes_the_old_one(cache, caplog):
    cache.set_many(dict.fromkeys("abcde", "old"))
    cache.set("a", bytes(1_500_000))
    assert len(cache.get_or_set("a", lambda: bytes(1_500_000))) == 1_500_000
    assert caplog.text.count("the limit is 1,500,000") == 2
    assert cache.set_many({"b": bytes(1_500_000), "c": bytes(1_499_000)}) == ["b"]
    with pytest.raises(TypeError, match="pickle"):
        cache.set("d", threading.Lock())
    with pytest.raises(TypeError, match="pickle"):
        cache.set_many({"e": threading.Lock()})
    assert cache.get_many("abcde") == {"c": bytes(1_499_000)}


def test_the_oldest_entries_of_a_name_are_evicted_even_without_a_timeout(url, client):
    options = {"OPTIONS": {"budget": 20_000}}
    retired = Cache(url, {"KEY_PREFIX": "retired", **options})
    sessions = Cache(url, {"OPTIONS": {"name": "sessions"}})
    retired.set("key", 1, None)
    sessions.set("key", 1)
    for number in range(100):
        cache = Cache(url, options)  # as in each request of an ASGI server
        cache.set(number, bytes(1000), None)
        assert sum(len(each.value) for each in client.kv.range(f"{HOME}default/")) <= 20_000
    kept = sorted(cache.get_many(range(100)))
    assert len(kept) >= 10
    assert kept == list(range(100 - len(kept), 100))
    assert (retired.get("key"), sessions.get("key")) == (None, 1)


def test_an_eviction_spares_a_key_that_is_written_meanwhile(url, client, monkeypatch):
    roomy = Cache(url, {})
    roomy.set_many(dict.fromkeys(range(50), bytes(1000)))
    scan = _space._scan

    def write_after_the_last_page(*arguments):
        yield from scan(*arguments)
        roomy.set(0, "saved")

    monkeypatch.setattr(_space, "_scan", write_after_the_last_page)
    Cache(url, {"OPTIONS": {"budget": 10_000}}).set("new", bytes(5000))
    assert roomy.get(0) == "saved"
    assert client.kv.count(HOME) < 10


@pytest.mark.slow
def test_a_full_store_refuses_writes_and_keeps_no_old_value(member):
    cache = Cache(member.url, {})
    cache.set_many({"a": "old", "b": "old"})
    with pytest.raises(coterie.QuotaError, match="the limit is 15,625"):
        cache.add("c", bytes(QUOTA // 128))
    fill_store(member.kv)
    with pytest.raises(coterie.QuotaError):
        cache.set("a", "new")
    with pytest.raises(coterie.QuotaError):
        cache.add("c", "new")
    assert cache.set_many({"b": "new"}) == ["b"]
    assert cache.get_many("abc") == {}
    make_room(member)
    eventually(lambda: cache.set_many({"a": "new"}) == [])
    assert cache.get("a") == "new"


@pytest.mark.slow
def test_a_login_fails_at_once_in_a_full_store(member):
    program = """
from django.conf import settings
settings.configure(CACHES={"default": {"BACKEND": "coterie.django.Cache"}})
from django.contrib.sessions.backends.cache import SessionStore
try:
    SessionStore().create()
except Exception as error:
    print(type(error).__name__, error)
"""
    fill_store(member.kv)
    output = output_of("-c", program, env={"COTERIE_URL": member.url})
    assert output.startswith("QuotaError the cache leaves 25% of the store to locks and jobs")


HAMMER = read_program(__file__, "fill_cache.py")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["new keys", "one key", "touch"])
@pytest.mark.parametrize("member", [{}, {"history": None}], indirect=True, ids=["compacted", "uncompacted"])
def test_locks_and_jobs_go_on_while_the_cache_is_hammered(member, kind, tmp_path, request):
    (tmp_path / "shop.py").write_text(
        "from coterie.tasks import Tasks\ntasks = Tasks('shop')\ntasks.task(abs)"
    )
    task = Tasks("shop", member).task(abs)
    with contextlib.ExitStack() as stack:

        def start(*arguments):
            environment = {**os.environ, "COTERIE_URL": member.url}
            command = [sys.executable, *arguments]
            process = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE)
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        start("-m", "coterie", "worker", "shop", "--url", member.url, "--concurrency", "1")
        hammers = [start("-c", HAMMER, kind) for _ in range(3)]
        assert [hammer.stdout.readline().strip() for hammer in hammers] == [b"started"] * 3
        for number in range(40):
            with member.lock("lock", timeout=30):
                assert task.enqueue(-number).result(timeout=30) == number
            assert member.status().bytes < QUOTA * 7 / 8
        (tmp_path / "stop").touch()
        stored = sum(int(hammer.stdout.read()) for hammer in hammers)
    assert stored > (QUOTA / 2 if "uncompacted" in request.node.name else QUOTA * 2)
    member.compact(member.status().revision)
    assert Cache(member.url, {}).add("afterwards", 1)


@pytest.mark.parametrize(
    ("location", "options", "message"),
    [
        ("memory:", {"MAX_ENTRIES": 5}, r"unknown OPTIONS \['MAX_ENTRIES'\]"),
        ("memory:", {"budget": "much"}, "budget is 'much'"),
        ("memory:", {"name": 5}, "name is 5"),
        (["memory:"], {}, "LOCATION"),
    ],
)
def test_wrong_settings_are_refused(location, options, message):
    with pytest.raises(coterie.ConfigError, match=message):
        Cache(location, {"OPTIONS": options})


def test_a_backend_without_expiring_keys_is_refused(tmp_path):
    with pytest.raises(coterie.ConfigError, match="needs keys that expire, which file:// does not have"):
        Cache(tmp_path.as_uri(), {}).get("key")


def test_the_fixture_replaces_the_address(cache, client, coterie_tasks):
    cache.set("key", 1)
    assert (client.kv.count(HOME), coterie_tasks.kv.count(HOME)) == (0, 1)
