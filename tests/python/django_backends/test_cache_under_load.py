"""Concurrent increments, and the history of a cache whose entries are rewritten."""

import contextlib
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import coterie
from coterie._cluster.connect import following
from coterie.django import Cache, _entries, _increments
from support.programs import output_of, read_program
from support.waiting import TIMEOUT, eventually


@pytest.fixture
def cache(request):
    cache = Cache("memory:increments", {"KEY_PREFIX": request.node.name})
    cache.set("hits", 0)
    yield cache
    following._shared_clients.get().pop("memory:increments").close()


@pytest.fixture
def before_swap(monkeypatch):
    """A list of functions, of which each compare-and-swap first calls and removes one."""
    actions = []
    original = _entries.Entries._swap

    def swap(*arguments):
        actions.pop(0)()
        return original(*arguments)

    monkeypatch.setattr(_entries.Entries, "_swap", swap)
    return actions


def increment_during_a_write(cache, before_swap):
    """Return the futures of five increments that have arrived during the write of another."""
    proceed = threading.Event()
    later = len(before_swap)
    before_swap.insert(0, lambda: proceed.wait(TIMEOUT))
    latest = _increments.batches.get()._latest
    with ThreadPoolExecutor(6) as executor:
        executor.submit(cache.incr, "hits")
        eventually(lambda: len(before_swap) == later)
        futures = [executor.submit(cache.incr, "hits", 10) for _ in range(5)]
        eventually(lambda: [len(each.deltas) for each in [*latest.values()]] == [5])
        proceed.set()
    assert not latest
    return futures


def test_concurrent_increments_share_a_write_and_get_their_own_totals(cache, before_swap):
    before_swap.append(lambda: None)
    futures = increment_during_a_write(cache, before_swap)
    assert sorted(each.result() for each in futures) == [11, 21, 31, 41, 51]


@pytest.mark.parametrize(
    ("own", "others"),
    [(coterie.UnavailableError, coterie.UnavailableError), (KeyboardInterrupt, coterie.UnknownOutcomeError)],
)
def test_all_callers_learn_that_their_shared_write_has_failed(cache, before_swap, own, others):
    def fail():
        raise own("failed")

    before_swap.append(fail)
    errors = [type(each.exception()) for each in increment_during_a_write(cache, before_swap)]
    errors.remove(own)
    assert errors == [others] * 4


def test_a_sole_writer_skips_the_read_and_still_notices_changes(cache, monkeypatch):
    assert [cache.incr("hits") for _ in range(10)][-1] == 10
    with monkeypatch.context() as patch:
        patch.delattr(_entries.Entries, "_versions")
        assert cache.incr("hits") == 11
    cache.set("hits", 100)
    assert [cache.incr("hits") for _ in range(10)][-1] == 110
    cache.delete("hits")
    with pytest.raises(ValueError, match="not found"):
        cache.incr("hits")


def test_a_paused_increment_gives_up_only_after_many_conflicts(cache, before_swap, monkeypatch):
    hours = iter(range(0, 10**9, 3600))
    clock = SimpleNamespace(monotonic=hours.__next__, sleep=lambda _: None, time=time.time)
    monkeypatch.setattr(_entries, "time", clock)
    before_swap += [lambda: cache.set("hits", 7), lambda: None]
    assert cache.incr("hits") == 8
    before_swap += [lambda: cache.set("hits", 7)] * 500
    with pytest.raises(coterie.OverloadedError, match="other writers"):
        cache.incr("hits")
    assert not before_swap


@pytest.mark.slow
def test_sixteen_processes_with_eight_threads_each_count_exactly(tmp_path):
    url = f"local:{tmp_path}"
    command = [sys.executable, "-c", read_program(__file__, "count_in_threads.py"), url]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with coterie.connect(url), contextlib.ExitStack() as stack:
        processes = [stack.enter_context(subprocess.Popen(command, **pipes)) for _ in range(16)]
        assert all(each.stdout.readline() for each in processes)
        for each in processes:
            each.stdin.close()
        totals = [int(word) for each in processes for word in each.stdout.read().split()]
    assert sorted(totals) == [*range(1, 16 * 80 + 1)]


@pytest.mark.slow
@pytest.mark.parametrize(("budget", "bound"), [("16 MiB", 4 << 20), ("64 MiB", 8 << 20), ("16 MiB", None)])
def test_only_a_store_that_the_cache_creates_gets_a_bound(tmp_path, budget, bound):
    url = f"local:{tmp_path}"
    if bound is None:
        coterie.connect(url).close()
    program = (
        "import sys, coterie.django\n"
        "cache = coterie.django.Cache(sys.argv[1], {'OPTIONS': {'budget': sys.argv[2]}})\n"
        "for _ in range(40): cache.set('page', bytes(500_000))"
    )
    output_of("-c", program, url, budget)
    with coterie.connect(url, timeout=TIMEOUT) as client:
        if bound is None:
            assert client.status().bytes > 20_000_000
        else:
            assert int((tmp_path / "local.history").read_text()) == bound
            eventually(lambda: client.status().bytes < bound + 600_000)


@pytest.mark.slow
@pytest.mark.parametrize("url", ["local:store", None])
def test_a_worker_creates_the_store_with_the_bound_of_the_cache(tmp_path, monkeypatch, url):
    pytest.importorskip("django.tasks")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_URL", "" if url else "local:store")
    tasks = {"default": {"BACKEND": "coterie.tasks.DjangoBackend", "OPTIONS": {"url": url}}}
    caches = {"default": {"BACKEND": "coterie.django.Cache", "LOCATION": url}}
    (tmp_path / "site_settings.py").write_text(f"TASKS = {tasks}\nCACHES = {caches}")
    output_of("-m", "coterie", "worker", "site_settings", "--burst", "--concurrency", "1")
    assert int((tmp_path / "store/local.history").read_text()) == 8 << 20
