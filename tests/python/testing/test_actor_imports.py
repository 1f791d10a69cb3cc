"""A module that a run imports first behaves as if it had been imported before the test."""

import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import itertools
import queue
import subprocess
import sys
import textwrap
import threading
import time

import pytest

from coterie import ConfigError
from coterie.testing import actors
from support.actors.simulation import calm, report_of, running
from support.programs import read_program

pytestmark = pytest.mark.usefixtures("nothing_is_saved")

NUMBERS = itertools.count()
SHOP = read_program(__file__, "shop_with_lock.py")


@pytest.fixture
def module_with(tmp_path, monkeypatch):
    """Return a function that writes a module, and returns a function that imports it."""
    monkeypatch.syspath_prepend(tmp_path)
    name = f"late_{next(NUMBERS)}"

    def write(source):
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(source))
        importlib.invalidate_caches()
        return lambda: importlib.import_module(name)

    yield write
    if hasattr(module := sys.modules.pop(name, None), "client"):
        module.client.close()


def sell(world, load, view):
    buyers = [world.start(lambda: getattr(load(), view)()) for _ in range(2)]  # noqa: PLW0108 - the actor must import it
    world.run()
    assert sum(bool(buyer.result) for buyer in buyers) <= 1


@pytest.mark.slow
def test_its_lock_does_not_protect_the_cluster(module_with):
    load = module_with(SHOP)
    assert "from 'seat'" in report_of(lambda: actors(seeds=20, faults=[])(sell)(load, "racy"))


@pytest.mark.slow
def test_its_lock_is_freed_by_a_crash_and_its_keys_begin_each_run(module_with):
    load = module_with(SHOP)
    actors(seeds=20, faults=["crash"])(sell)(load, "correct")
    assert dict(load().client.kv) == {b"price": b"3"}
    assert type(load().guard) is type(threading.Lock())


def test_it_uses_the_simulation_and_keeps_nothing_of_it(module_with):
    load = module_with("""
        import queue, time
        from sqlite3 import connect
        from time import monotonic, sleep
        jobs = queue.Queue()
        jobs.put("first")

        class Mailbox(queue.SimpleQueue):
            clock = time.time

        def work():
            start = monotonic()
            sleep(100)
            assert monotonic() - start >= 100
            assert jobs.get_nowait() == "first"
    """)
    running(lambda: load().work())()
    module = load()
    assert (module.sleep, module.Mailbox.clock) == (time.sleep, time.time)
    assert module.connect is sys.modules["sqlite3"].connect
    assert issubclass(module.Mailbox, queue.SimpleQueue)
    assert type(module.jobs.mutex) is type(threading.Lock())
    assert type(module.__loader__).__module__ != "coterie.testing._actors.replacements.imports"


def test_it_does_not_change_the_random_numbers_of_a_seed(module_with):
    load = module_with("import random; random.seed(7); random.random()")
    numbers = set()

    @actors(seeds=[1], faults=[])
    def test(world):
        drawer = world.start(lambda: load().random.random())  # noqa: PLW0108 - the actor must import it
        world.run()
        numbers.add(drawer.result)

    test()
    assert len(numbers) == 1


def test_a_module_that_needs_an_address_gets_the_simulated_cluster(module_with, monkeypatch):
    monkeypatch.delenv("COTERIE_URL", raising=False)
    load = module_with("import coterie; own = coterie.connect()")

    @calm
    def test(world):
        world.start(lambda: load().own.kv.put("color", "red"))
        world.run()
        assert world.client.kv["color"] == b"red"

    test()


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_module_that_connects_without_an_address_runs_once(
    module_with, monkeypatch, tmp_path, capsys, is_nested
):
    monkeypatch.delenv("COTERIE_URL", raising=False)
    source = """
        print("executed")
        from time import monotonic
        import coterie
        own = coterie.connect()
        from time import sleep
        color = own.kv["color"]
    """
    if is_nested:
        inner = f"inner_{next(NUMBERS)}"
        (tmp_path / f"{inner}.py").write_text(textwrap.dedent(source))
        source = f"import {inner} as inner; from {inner} import *"
    load = module_with(source)

    def use():
        module = load()
        start = module.monotonic()
        module.sleep(100)
        assert module.monotonic() - start >= 100
        module.own.kv["copy"] = module.color

    @calm
    def test(world):
        world.client.kv["color"] = "red"
        world.start(use)
        world.run()
        assert world.client.kv["copy"] == b"red"

    test()
    assert capsys.readouterr().out.count("executed") == 1
    module = load().inner if is_nested else load()
    assert (module.monotonic, module.sleep) == (time.monotonic, time.sleep)


def test_a_lock_of_an_object_whose_constructor_connects_waits_in_simulated_time(module_with, monkeypatch):
    monkeypatch.delenv("COTERIE_URL", raising=False)
    load = module_with("""
        import threading, time, coterie

        class Service:
            def __init__(self):
                self.lock = threading.Lock()
                self.client = coterie.connect()

            def visit(self, name):
                with self.lock:
                    time.sleep(10)
                    self.client.kv[name] = "visited"

        service = Service()
    """)

    @calm
    def test(world):
        for name in "ab":
            world.start(load().service.visit, name)
        world.run()
        assert world.client.kv["a"] == world.client.kv["b"] == b"visited"

    test()


@pytest.mark.parametrize(
    "source",
    [
        "client = coterie.connect(); client.kv['stock'] = '3'; client.counter('sold').add(2)",
        "with coterie.connect() as a, coterie.connect() as b: a.kv['stock'] = '3'; b.counter('sold').add(2)",
        """
        async def fill(client):
            await client.kv.put("stock", "3")
            await (await client.counter("sold")).add(2)

        asyncio.run(fill(coterie.aio.connect()))
        """,
    ],
    ids=["a kept client", "closed clients", "its own event loop"],
)
@pytest.mark.slow
@pytest.mark.ci
def test_what_it_stores_without_an_address_begins_each_run(module_with, monkeypatch, source):
    monkeypatch.delenv("COTERIE_URL", raising=False)
    load = module_with(f"import asyncio, coterie, coterie.aio\n{textwrap.dedent(source)}")

    @calm
    def test(world):
        assert "visited" not in world.client.kv
        world.client.kv["visited"] = "yes"
        world.start(load)
        world.start(load)
        world.run()
        assert world.client.kv.pop("stock") == b"3"
        assert world.client.counter("sold").add() == 3

    test()
    test()  # a later test finds the module imported


@pytest.mark.slow
@pytest.mark.ci
def test_an_error_after_such_a_connect_gets_no_second_try(module_with, monkeypatch, capsys):
    monkeypatch.delenv("COTERIE_URL", raising=False)
    load = module_with("import coterie; print('executed'); coterie.connect(); coterie.connect(timeout=-1)")

    def fail():
        with pytest.raises(ConfigError, match="timeout"):
            load()
        assert capsys.readouterr().out.count("executed") == 1

    running(fail)()


def test_another_failed_import_runs_again_in_the_simulation(module_with):
    load = module_with("import coterie; coterie.connect('nonsense://').kv.put('color', 'red')")
    colors = []

    @calm
    def test(world):
        world.start(load)
        world.run()
        colors.append(world.client.kv.get("color"))

    test()
    assert colors[0] == b"red"


def test_the_loader_of_a_spec_has_the_classes_of_the_real_one(module_with, tmp_path):
    module_with("")
    [file] = tmp_path.glob("late_*.py")

    def check():
        loader = importlib.util.find_spec(file.stem).loader
        assert isinstance(loader, importlib.abc.Loader)
        assert isinstance(loader, importlib.machinery.SourceFileLoader)
        assert not isinstance(loader, importlib.machinery.ExtensionFileLoader)

    running(check)()


def test_a_module_that_each_run_reloads_keeps_no_clock(module_with):
    load = module_with("from time import sleep")
    running(lambda: importlib.reload(load()).sleep(100))()
    assert load().sleep is time.sleep


@pytest.mark.slow
def test_its_keys_serve_later_tests(tmp_path):
    (tmp_path / "shop.py").write_text(textwrap.dedent(SHOP))
    test = (
        "@coterie.testing.actors(seeds=2, accept=['nothing-ran'])\n"
        "def test_{}(world):\n    import shop\n    assert shop.correct()\n"
    )
    (tmp_path / "test_shop.py").write_text("import coterie.testing\n" + test.format(1) + test.format(2))
    command = [sys.executable, "-m", "pytest", "-q"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "2 passed" in result.stdout, result.stdout
