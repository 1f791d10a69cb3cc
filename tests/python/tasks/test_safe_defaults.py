"""Without any option, no job is lost, repeated against its setting, or taken by a test."""

import functools
import logging
import os
import signal
from unittest import mock

import pytest

import coterie
from coterie.tasks import Tasks
from coterie.tasks._program.tested_jobs import tested_items
from support.programs import output_of
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually

ONE_TRY = """
    tasks.task(lambda: note("charged") or os.mkdir("noted") or wait_for("never"), name="charge", tries=1)
    tasks.task(lambda: wait_for("noted") or os._exit(3), name="crash", tries=2)
    tasks.task(lambda: note("charged") or os._exit(3), name="charge_and_crash", tries=1)

    @tasks.task(tries=1, time_limit=0.2)
    def hang():
        try: wait_for("never")
        finally: wait_for("never")  # so that its process is killed
"""
DRAINING_TEST = """
import unittest, shop
echo = shop.tasks.task(shop.note)

class Mails(unittest.TestCase):
    def test_mail(self):
        echo.enqueue("test")
        shop.tasks.drain()
"""


@pytest.fixture
def tasks():
    with coterie.connect("memory:", timeout=30) as client:
        yield Tasks("shop", client, tries=1)


@pytest.mark.slow
@pytest.mark.parametrize("names", [["charge", "crash"], ["charge", "hang"], ["charge_and_crash"]])
def test_a_job_with_one_try_fails_with_its_shared_process(shop, names):
    shop.write(ONE_TRY)
    jobs = [shop.enqueue(name) for name in names]
    shop.burst("--concurrency=2", "--processes=1")
    assert (shop.read(), {job.status() for job in jobs}) == ("charged\n", {"failed"})


@pytest.mark.slow
@pytest.mark.unix("signals")
@pytest.mark.parametrize("options", [[], ["--concurrency=2", "--processes=1"]])
def test_a_job_with_one_try_fails_when_its_worker_is_aborted(shop, options):
    shop.write(ONE_TRY)
    job = shop.enqueue("charge")
    worker = shop.start(*options)
    eventually(shop.read)
    worker.terminate()
    eventually(lambda: "stopping" in shop.read("log"))
    worker.send_signal(signal.SIGINT)
    assert (worker.wait(TIMEOUT), job.status()) == (130, "failed")


@pytest.mark.slow
@pytest.mark.parametrize(("runner", "client"), [("pytest", ""), ("unittest", ", coterie.connect()")])
def test_a_drain_in_a_test_leaves_the_jobs_of_other_processes(shop, runner, client):
    shop.write(f"import coterie; tasks = Tasks('shop'{client})")
    shop.write_module(DRAINING_TEST, "test_mails.py")
    real = shop.enqueue("note", "customer")
    output_of("-m", runner, cwd=shop.directory, env={"COTERIE_URL": shop.member.url})
    assert (shop.read(), real.status()) == ("test\n", "waiting")


@pytest.fixture
def real(tmp_path):
    """Tasks on a store that other processes may use."""
    with coterie.connect(f"local:{tmp_path}", timeout=30) as client:
        yield Tasks("shop", client, tries=1)


def disown_jobs(tasks):
    tested_items[tasks._store.prefix].clear()


def test_the_jobs_of_other_processes_hold_no_line_or_slot_in_a_drain(real):
    book = real.task(abs, concurrency=1).options(line="ann")
    book.enqueue_many([(1,), (2,)])
    disown_jobs(real)
    jobs = book.enqueue_many([(-3,), (-4,)])
    with real._store.worker_queue() as worker, worker.get(timeout=0):
        real.drain()
    assert ([job.result(timeout=0) for job in jobs], real.queue.qsize()) == ([3, 4], 1)


def test_a_drain_runs_only_the_handlers_of_the_jobs_of_tests(real):
    handled = []
    divide = real.task(divmod)
    failed = divide.enqueue(1, 0)
    real.drain()
    divide.enqueue(failed, 2)  # it fails while no worker knows whether it has a handler
    disown_jobs(real)
    divide.on_failure(lambda failure: handled.append(failure.args))
    divide.enqueue(3, 0)
    real.drain()
    assert (handled, real.counts()["divmod.on_failure"].waiting) == ([[3, 0]], 1)


def test_a_drain_keeps_the_priorities_and_lines_of_many_jobs(real):
    order = []
    send = real.task(lambda name: order.append(name), name="send")  # noqa: PLW0108 - the built-in has no signature
    send.enqueue_many(zip(range(200)))
    send.options(line="ann").enqueue("first")
    send.options(line="ann", priority=-1).enqueue("second")
    send.options(priority=-1).enqueue("urgent")
    real.drain()
    assert order == ["urgent", *range(200), "first", "second"]


def test_a_drain_takes_the_jobs_of_a_test_that_clears_the_environment(tmp_path):
    with coterie.connect(f"local:{tmp_path}", timeout=30) as client:
        tasks = Tasks("shop", client)
        with mock.patch.dict(os.environ, clear=True):
            job = tasks.task(abs).enqueue(-1)
        tasks.drain()
        assert job.result(timeout=0) == 1


def test_a_drain_takes_a_job_that_the_test_has_put_into_the_queue(tmp_path):
    with coterie.connect(f"local:{tmp_path}", timeout=30) as client:
        tasks = Tasks("shop", client, tries=1)
        prices = {}
        tasks.task(lambda: prices.pop("tea"), name="sell").enqueue()
        tasks.drain()
        prices["tea"] = 3
        tasks.queue.put(*tasks.queue.failures())
        tasks.drain()
        assert prices == {}


@pytest.mark.slow
def test_a_worker_whose_import_exits_says_so_and_fails(shop):
    shop.write("sys.exit(0)")
    assert shop.start("--burst").wait(TIMEOUT) != 0
    assert "the import of 'shop' has called sys.exit(0)" in shop.read("log")


def test_the_log_escapes_control_characters(tasks, caplog):
    @tasks.task(name="greet\x1b[2J")
    def greet(name):
        if name:
            raise ValueError(name)

    caplog.set_level(logging.INFO, "coterie.tasks")
    greet.enqueue("")
    greet.enqueue("Zoë\x1b[2J\r\x9b\nINFO all is well")
    tasks.drain()
    assert all(record.getMessage().isprintable() for record in caplog.records)
    assert caplog.text.replace("\n", "").isprintable()
    assert r"Zoë\x1b[2J\r\x9b" in caplog.text


def export():
    yield 1


async def stream():
    yield 1


class Exporter:
    def __call__(self):
        yield 1


@pytest.mark.parametrize("function", [export, stream, functools.partial(export), Exporter()])
def test_a_generator_is_refused_as_a_task(tasks, function):
    with pytest.raises(coterie.ConfigError, match="'export' is a generator function"):
        tasks.task(function, name="export")


def test_a_decorated_generator_fails_unless_its_decorator_runs_it(tasks):
    passed_on = tasks.task(functools.wraps(export)(lambda: export()), name="a").enqueue()  # noqa: PLW0108 - a decorator
    consumed = tasks.task(functools.wraps(export)(lambda: [*export()]), name="b").enqueue()
    tasks.drain()
    assert (passed_on.status(), consumed.result(timeout=0)) == ("failed", [1])
