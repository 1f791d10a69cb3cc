"""What lies at the edge of the simulation: longer pauses, file locks, and models with a database."""

import asyncio
import linecache
import os
import sqlite3
import time
from contextlib import closing

import pytest

import coterie
from coterie._base.inspection.sources import read_tree
from coterie.testing import ActorWorld, actors, replay
from support.actors.simulation import calm, replay_arguments, report_of, running, without_actors

pytestmark = pytest.mark.usefixtures("nothing_is_saved")


# Pauses


def hold_a_lease(world):
    lease = {"until": 0}

    def work():
        lease["until"] = time.time() + 60
        time.sleep(1)
        assert time.time() < lease["until"], "the lease has ended"

    world.start(work)
    world.run()


def test_the_summary_states_the_longest_pause(summaries):
    actors(seeds=10, faults=["pause"])(hold_a_lease)()
    actors(seeds=10, faults=["pause"], pause=40)(hold_a_lease)()
    assert "the longest pause was 20 s" in summaries[0]
    assert "the longest pause was 40 s" in summaries[1]


@pytest.mark.parametrize("seeds", [10, [*range(60)]])
def test_a_longer_pause_outlasts_a_lease_that_coterie_cannot_see(seeds):
    assert "the lease has ended" in report_of(actors(seeds=seeds, faults=["pause"], pause=90)(hold_a_lease))


@pytest.mark.parametrize(
    "options", [{"pause": 0}, {"pause": 90, "faults": ["crash"]}, {"atomic": "bank"}, {"atomic": [object()]}]
)
def test_arguments_without_an_effect_are_refused(options):
    with pytest.raises(coterie.ConfigError, match=next(iter(options))):
        actors(**options)


# Generated code


def test_generated_code_does_not_get_the_source_of_the_command_line(monkeypatch):
    # Python 3.13.0 stores the source of `python -c` like this, and xdist starts its workers with that option.
    monkeypatch.setitem(linecache.cache, "<string>", (11, None, ["import sys\n"], "<string>"))
    assert read_tree("<string>").body == []


# File locks


@pytest.mark.slow
@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_file_lock_excludes_others_until_its_holder_ends(tmp_path, is_blocking):
    fcntl = pytest.importorskip("fcntl")

    def update(inside, number):
        with (tmp_path / "lock").open("w") as file:
            while True:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | (0 if is_blocking else fcntl.LOCK_NB))
                    break
                except BlockingIOError:
                    time.sleep(0.5)
            inside[0] = number
            time.sleep(1)
            assert inside[0] == number

    @actors(seeds=30, faults=["crash", "pause"])
    def test(world):
        inside = [None]
        for number in range(2):
            world.start(update, inside, number)
        world.run()

    test()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["in a thread", "kept"])
def test_a_wait_for_a_file_lock_lets_others_run(tmp_path, way):
    fcntl = pytest.importorskip("fcntl")
    kept = fcntl.flock

    def update():
        with (tmp_path / "lock").open("w") as file:
            if way == "kept":
                kept(file, fcntl.LOCK_EX)
            else:
                asyncio.run(asyncio.to_thread(fcntl.flock, file, fcntl.LOCK_EX))
            start = time.monotonic()
            time.sleep(10)
            return start

    @calm
    def test(world):
        first, second = (world.start(update) for _ in range(2))
        world.run()
        assert abs(first.result - second.result) >= 10

    test()


def test_flock_refuses_in_an_actor_what_it_refuses_outside():
    fcntl = pytest.importorskip("fcntl")

    def lock():
        with pytest.raises(TypeError, match="fileno"):
            fcntl.flock("lock", fcntl.LOCK_EX)
        with pytest.raises(ValueError, match="negative"):
            fcntl.flock(-1, fcntl.LOCK_EX)

    running(lock)()


@pytest.mark.slow
def test_a_lock_that_a_crash_cannot_free_is_named(tmp_path):
    lock = tmp_path / "lock"

    def update():
        while True:
            try:
                os.close(os.open(lock, os.O_CREAT | os.O_EXCL))
                break
            except FileExistsError:
                time.sleep(1)
        time.sleep(1)
        lock.unlink()

    @actors(seeds=20, faults=["crash"], seconds=20)
    def test(world):
        lock.unlink(missing_ok=True)
        world.start(update)
        world.start(update)
        world.run()

    assert "this lock is not simulated" in report_of(test, coterie.InvariantViolated).splitlines()[-1]


@pytest.mark.slow
def test_a_wait_for_the_cluster_is_not_blamed_on_a_lock():
    @actors(seeds=20, faults=["crash"], seconds=20)
    def test(world):
        for _ in range(2):
            world.start(lambda: world.client.barrier("start", 2).wait())
        world.run()

    assert "not simulated" not in report_of(test, coterie.CoterieError)


# Models


class Ledger:
    def __init__(self, path):
        self.path = path
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript("DROP TABLE IF EXISTS charges; CREATE TABLE charges (key)")

    def charge(self, key):
        with closing(sqlite3.connect(self.path, isolation_level=None)) as connection:
            if not connection.execute("SELECT 1 FROM charges WHERE key = ?", [key]).fetchall():
                connection.execute("INSERT INTO charges VALUES (?)", [key])

    def count(self):
        with closing(sqlite3.connect(self.path)) as connection:
            return connection.execute("SELECT count(*) FROM charges").fetchone()[0]


class Bank(Ledger):
    pass


def pay(bank):
    bank.charge("tea")


def pay_if_first(bank):
    if not bank.count():
        bank.charge(os.urandom(4).hex())


def charge_once(world, path, function):
    bank = Bank(path)
    world.start(function, bank)
    world.start(function, bank)
    world.run()
    assert bank.count() <= 1


@pytest.mark.slow
def test_the_report_names_the_remedy_for_a_model_with_a_database(tmp_path):
    def test():
        actors(seeds=20, faults=[])(charge_once)(tmp_path / "bank.db", pay)

    report = report_of(test)
    assert "actors(atomic=[Bank])" in report
    assert "that would hide the bug" in report
    assert "actors(atomic=[Bank])" in report_of(lambda: replay(test, **replay_arguments(report)))


@pytest.mark.slow
@pytest.mark.parametrize("model", [Bank, Ledger, Ledger.charge, __name__])
def test_an_atomic_model_is_not_interrupted(tmp_path, model):
    actors(seeds=20, atomic=[model])(charge_once)(tmp_path / "bank.db", pay)


@pytest.mark.slow
def test_a_race_between_two_calls_of_an_atomic_model_is_found(tmp_path):
    test = actors(seeds=10, faults=[], atomic=[Bank])(charge_once)
    assert "atomic=" not in report_of(lambda: test(tmp_path / "bank.db", pay_if_first))


def test_a_world_can_be_made_from_a_simulation_alone(tmp_path):
    bank = Bank(tmp_path / "bank.db")

    @without_actors
    def test(world):
        ActorWorld(simulation=vars(world)["_simulation"]).reset_database(bank.path)
        assert not bank.count()
        bank.charge("tea")

    test()
