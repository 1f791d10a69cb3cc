"""Correct applications with threads pass, although their threads switch inside methods."""

import functools
import itertools
import logging
import queue
import sqlite3
import threading
import time
from collections import OrderedDict, defaultdict, deque
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field

import pytest

from coterie.testing import actors

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.usefixtures("nothing_is_saved")]


def in_pool(function, items):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(function, items))


class Stock:
    def __init__(self):
        self.lock = threading.Lock()
        self.left = 2
        self.sold = []

    def sell(self, customer):
        with self.lock:
            if self.left > 0:
                self.sold.append(customer)
                self.left -= 1


@pytest.fixture
def stock():
    return Stock()


@actors(seeds=40, faults=[])
def test_a_lock_from_a_fixture_guards_the_stock(world, stock):
    stock.left = 2
    stock.sold.clear()
    world.start(in_pool, stock.sell, ["ann", "bob", "cy"])
    world.run()
    assert len(stock.sold) == 2


@dataclass
class Tally:
    lock: object = field(default_factory=threading.Lock)
    locks: dict = field(default_factory=functools.partial(defaultdict, threading.RLock))
    count: int = 0

    def add(self):
        count = self.count
        self.count = count + 1

    def in_block(self, _):
        with self.lock:
            self.add()

    def by_key(self, key):
        with self.locks[key.lower()]:
            self.add()

    def by_hand(self, _):
        self.lock.acquire()
        try:
            self.add()
        finally:
            self.lock.release()


@pytest.mark.parametrize("method", ["in_block", "by_key", "by_hand"])
@actors(seeds=20, faults=[])
def test_a_lock_that_is_not_simulated_guards_a_method(world, method):
    tally = Tally()
    world.start(in_pool, getattr(tally, method), "aA")
    world.run()
    assert tally.count == 2


class Cache:
    def __init__(self):
        self.lock = threading.RLock()
        self.entries = OrderedDict()

    def square(self, number):
        with self.lock:
            if number not in self.entries:
                self.store(number, number * number)
            self.entries.move_to_end(number)
            return self.entries[number]

    def store(self, key, value):
        with self.lock:
            self.entries[key] = value
            if len(self.entries) > 1:
                self.entries.popitem(last=False)


@actors(seeds=80, faults=[])
def test_a_cache_evicts_under_a_reentrant_lock(world):
    server = world.start(in_pool, Cache().square, [2, 3, 2])
    world.run()
    assert server.result == [4, 9, 4]


class SingleFlight:
    def __init__(self):
        self.futures = {}
        self.loads = []

    def get(self, key):
        own = Future()
        future = self.futures.setdefault(key, own)
        if future is own:
            self.loads.append(key)
            future.set_result(key.upper())
        return future.result()


@actors(seeds=30, faults=[])
def test_setdefault_elects_one_loader(world):
    flight = SingleFlight()
    server = world.start(in_pool, flight.get, ["a", "a"])
    world.run()
    assert (server.result, flight.loads) == (["A", "A"], ["a"])


class Tickets:
    def __init__(self):
        self.numbers = itertools.count()
        self.waiting = deque("abc")
        self.by_desk = {}
        self.served = 0

    def serve(self, desk):
        while True:
            try:
                customer = self.waiting.popleft()
            except IndexError:
                return sorted(self.by_desk.copy())
            self.by_desk.setdefault(desk, []).append((next(self.numbers), customer))
            self.served += 1


@actors(seeds=80, faults=[])
def test_single_operations_need_no_lock(world):
    tickets = Tickets()
    world.start(in_pool, tickets.serve, [1, 2])
    world.run()
    assert sorted(number for served in tickets.by_desk.values() for number, _ in served) == [0, 1, 2]
    assert tickets.served == 3


class Job:
    def __init__(self, priority):
        self.priority = priority

    def __lt__(self, other):
        return self.priority < other.priority


class Pipeline:
    def __init__(self):
        self.jobs = queue.PriorityQueue(2)
        self.done = []

    def work(self):
        while (job := self.jobs.get()).priority < 100:
            self.done.append(job.priority)

    def run(self):
        workers = [threading.Thread(target=self.work) for _ in range(2)]
        for worker in workers:
            worker.start()
        for priority in (2, 1, 100, 100):
            self.jobs.put(Job(priority))
        for worker in workers:
            worker.join()


@actors(seeds=30, faults=[])
def test_workers_drain_a_bounded_priority_queue(world):
    pipeline = Pipeline()
    world.start(pipeline.run)
    world.run()
    assert sorted(pipeline.done) == [1, 2]


class Connections:
    def __init__(self):
        self.changed = threading.Condition()
        self.free = ["only"]
        self.users = []

    def use(self, user):
        with self.changed:
            assert self.changed.wait_for(lambda: self.free, timeout=1)
            connection = self.free.pop()
        self.users.append(user)
        assert self.users == [user]
        self.users.remove(user)
        with self.changed:
            self.free.append(connection)
            self.changed.notify()


@actors(seeds=80, faults=[])
def test_a_connection_has_one_user_and_no_wait_times_out(world):
    world.start(in_pool, Connections().use, ["ann", "bob"])
    world.run()


class Settings:
    def __init__(self):
        self.host = "db"

    def __str__(self):
        return self.host

    @functools.cached_property
    def url(self):
        return f"postgres://{self.host}"

    def describe(self, name):
        logging.getLogger("shop").warning("%s connects to %s", name, self)
        return self.url


@actors(seeds=30, faults=[])
def test_the_standard_library_calls_back_under_its_own_locks(world):
    server = world.start(in_pool, Settings().describe, ["ann", "bob"])
    world.run()
    assert server.result == ["postgres://db"] * 2


@pytest.fixture
def jobs():
    return queue.PriorityQueue()


@actors(seeds=20, faults=[])
def test_a_library_calls_back_under_a_lock_from_before_the_test(world, jobs):
    world.start(in_pool, jobs.put, [Job(3), Job(1), Job(2)])
    world.run()
    assert [jobs.get().priority for _ in range(3)] == [1, 2, 3]


@actors(seeds=20, faults=[])
def test_sqlite_calls_back_on_a_connection_that_threads_share(world):
    def serve():
        with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
            database.create_function("square", 1, cache.square)
            return in_pool(lambda number: database.execute(f"SELECT square({number})").fetchone(), [2, 3])

    cache = Cache()
    server = world.start(serve)
    world.run()
    assert server.result == [(4,), (9,)]


class FakeBank:
    """It has no lock, and its books do not balance in the middle of a call."""

    def __init__(self):
        self.accounts = {"shop": 0, "ann": 10, "bob": 10, "cy": 10, "di": 10}

    def pay(self, customer):
        self.accounts[customer] -= 10
        self.accounts["shop"] += 10

    def total(self):
        return sum(self.accounts.values())


@actors(seeds=80)
def test_other_actors_and_crashes_never_see_half_a_call_of_a_fake(world):
    def audit():
        for _ in range(2):
            assert bank.total() == 40

    bank = FakeBank()
    world.start(in_pool, bank.pay, ["ann", "bob"])
    world.start(in_pool, bank.pay, ["cy", "di"])
    world.start(audit)
    world.run()
    assert bank.total() == 40


@actors(seeds=30, faults=[])
def test_an_exit_does_not_end_a_daemon_thread_inside_a_fake(world):
    def serve():
        ready = threading.Event()
        threading.Thread(target=lambda: (ready.set(), bank.pay("ann")), daemon=True).start()
        ready.wait()

    bank = FakeBank()
    world.start(serve)
    world.run()
    assert bank.total() == 40


class FakeStorage:
    def __init__(self):
        self.files = {}

    def upload(self, content):
        number = len(self.files)
        self.files[number] = content
        return number


@actors(seeds=40, atomic=[FakeStorage])
def test_a_named_fake_is_atomic_for_threads_too(world):
    def publish(name):
        world.client.kv[name] = str(storage.upload(name))

    storage = FakeStorage()
    world.start(in_pool, publish, ["a", "b"])
    world.run()
    for name in "ab":
        number = world.client.kv.get(name)
        assert number is None or storage.files[int(number)] == name


class Batcher:
    def __init__(self):
        self.lock = threading.Lock()
        self.pending = []
        self.is_closed = False

    def add(self, item):
        with self.lock:
            self.pending.append(item)

    def take(self):
        with self.lock:
            batch, self.pending = self.pending, []
        return batch


@actors(seeds=40, faults=["pause"])
def test_a_background_thread_flushes_each_item_once(world):
    def flush():
        while not batcher.is_closed:
            written.extend(batcher.take())
            time.sleep(1)
        written.extend(batcher.take())

    def serve():
        flusher = threading.Thread(target=flush)
        flusher.start()
        in_pool(batcher.add, [1, 2])
        batcher.is_closed = True
        flusher.join()

    batcher = Batcher()
    written = []
    world.start(serve)
    world.run()
    assert sorted(written) == [1, 2]
