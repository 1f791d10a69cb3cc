"""Pipes, sockets and tensors are pickled as descriptors that can be fetched once. They work in every kind of call."""

from __future__ import annotations

import asyncio
import functools
import multiprocessing
import os
import socket
import threading
import time
import types
from multiprocessing.reduction import ForkingPickler

import pytest

from coterie import Executor, Pool, TaskError, aio
from coterie._base.borrowed.resource_sharer import count_unfetched, stop_thread
from coterie._pool.side_effects import SentDescriptors
from support.programs import read_program, run_python
from support.waiting import TIMEOUT, eventually

NUMBERS = range(12)


class Tensor:
    """Like PyTorch's, it has a registered reducer that returns another object with such a reducer."""

    def __init__(self, pipe):
        self.pipe = pipe

    def send(self, data):
        self.pipe.send_bytes(data)

    def __call__(self, number):
        return write(self, number)


ForkingPickler.register(Tensor, lambda tensor: (Tensor, (tensor.pipe,)))


def write(target, number, *_):
    getattr(target, "send_bytes", target.send)(bytes([number]))
    return number


def write_pair(pair):
    return write(*pair)


def use_as_global(target):
    code = (lambda number: write(TARGET, number)).__code__  # noqa: F821 - defined in the next line
    return types.FunctionType(code, {"__name__": "__main__", "write": write, "TARGET": target})


@pytest.fixture(scope="module", autouse=True)
def _leave_no_thread():
    yield
    stop_thread(TIMEOUT)


@pytest.fixture(scope="module")
def pool():
    with Pool(2) as pool:
        yield pool


@pytest.fixture(params=["pipe", "socket", "tensor"])
def target(request):
    """An object to which the test must write each of the numbers once, without leaving a descriptor open."""
    before = count_unfetched()
    reader, writer = socket.socketpair() if request.param == "socket" else multiprocessing.Pipe(duplex=False)
    with reader, writer:
        yield Tensor(writer) if request.param == "tensor" else writer
        assert count_unfetched() == before
        received = b""
        while multiprocessing.connection.wait([reader], 0 if len(received) >= len(NUMBERS) else 1):
            received += reader.recv(100) if request.param == "socket" else reader.recv_bytes()
        assert sorted(received) == list(NUMBERS)


# Each returns a function and its items.
PLACES = {
    "a partial": lambda target: (functools.partial(write, target), NUMBERS),
    "a closure": lambda target: (lambda number: write(target, number), list(NUMBERS)),
    "a global": lambda target: (use_as_global(target), NUMBERS),
    "the items": lambda target: (write_pair, [(target, number) for number in NUMBERS]),
    "beside a lambda": lambda target: (write_pair, [(target, number, lambda: 0) for number in NUMBERS]),
    "both": lambda target: (lambda pair: write(target, pair[1]), [(target, number) for number in NUMBERS]),
}
CALLS = {
    "map": lambda pool, function, items: pool.map(function, items),
    "map_async": lambda pool, function, items: pool.map_async(function, items, 1).get(TIMEOUT),
    "starmap": lambda pool, function, items: pool.starmap(function, zip(items), 5),
    "imap": lambda pool, function, items: list(pool.imap(function, (item for item in items))),
    "imap_unordered": lambda pool, function, items: sorted(pool.imap_unordered(function, items, 5)),
    "apply": lambda pool, function, items: [pool.apply(function, (item,)) for item in items],
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("place", PLACES)
def test_each_descriptor_is_fetched_once(pool, target, place, call):
    assert CALLS[call](pool, *PLACES[place](target)) == list(NUMBERS)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"seed": 1}, {"whole_chunks": True}, {"max_tasks_per_child": 3}])
def test_an_executor_sends_descriptors(target, options):
    function = target if callable(target) else functools.partial(write, target)
    with Executor(2, **options) as executor:
        assert executor.submit(function, 0).result() == 0
        assert list(executor.map(function, NUMBERS[1:], chunksize=3)) == list(NUMBERS[1:])


@pytest.mark.slow
def test_an_asyncio_pool_sends_descriptors(target):
    async def run():
        async with aio.Pool(2) as pool:
            return await pool.map(functools.partial(write, target), NUMBERS)

    assert asyncio.run(run()) == list(NUMBERS)


@pytest.mark.parametrize("size", [1, 4])
def test_an_unpicklable_item_fails_alone(pool, target, size):
    items = [threading.Lock(), *NUMBERS]
    first, *others = pool.imap(functools.partial(write, target), items, size, outcomes=True)
    assert isinstance(first.error, TypeError)
    assert [outcome.value for outcome in others] == list(NUMBERS)


def test_a_function_that_cannot_be_pickled_leaves_nothing_open(pool):
    before = count_unfetched()
    with socket.socket() as unused, pytest.raises(TypeError, match="cannot pickle"):
        pool.map(functools.partial(write, unused, threading.Lock()), NUMBERS)
    assert count_unfetched() == before


def test_a_pool_that_ends_closes_the_descriptors_of_waiting_calls():
    before = count_unfetched()
    with socket.socket() as unused, Pool(1) as pool:
        pool.apply_async(time.sleep, (600,))
        pool.apply_async(repr, (unused,))
        assert count_unfetched() == before + 1
    assert count_unfetched() == before


def open_socket(number):
    reader, writer = socket.socketpair()
    with writer:
        write(writer, number)
    opened.append(reader)
    return reader


opened = []


def read_number(reader):
    with reader:
        return reader.recv(1)[0]


def test_results_with_descriptors_can_be_read_after_their_workers_have_exited():
    with Pool(2) as pool:
        single = pool.apply_async(open_socket, (7,))
        several = pool.map_async(open_socket, NUMBERS)
        pool.close()
        pool.join()
        assert read_number(single.get()) == 7
        assert list(map(read_number, several.get())) == list(NUMBERS)


def raise_with_socket():
    error = ValueError("with a socket")
    error.socket = open_socket(7)
    error.lock = threading.Lock()
    raise error


def test_an_exception_that_needs_several_attempts_duplicates_its_socket_once():
    with Pool(1) as pool:
        with pytest.raises(ValueError, match="socket") as raised:
            pool.apply(raise_with_socket)
        assert read_number(raised.value.socket) == 7
        assert pool.apply(count_unfetched) == 0


def test_a_retry_says_that_its_descriptor_was_lost(monkeypatch):
    refusals = []
    monkeypatch.setattr("sys.excepthook", lambda *error: refusals.append(error))
    with socket.socket() as unused, Pool(1, retries=1) as pool, pytest.raises(TaskError, match="only once"):
        pool.apply(lambda _: os._exit(1), (unused,))
    eventually(lambda: refusals)


MANY_CALLS = read_program(__file__, "submit_many_descriptors.py")


@pytest.mark.slow
@pytest.mark.unix("tools")
def test_waiting_calls_do_not_use_up_the_descriptors():
    ended = run_python("-c", MANY_CALLS)
    assert ended.stdout.split() == ["150"] * 3, ended.stderr


@pytest.mark.slow
@pytest.mark.unix("tools")
@pytest.mark.parametrize("is_bound", [False, True])
@pytest.mark.parametrize("are_scarce", [False, True])
def test_a_canceled_call_closes_its_pipe(is_bound, are_scarce, monkeypatch):
    monkeypatch.setattr(SentDescriptors, "are_scarce", are_scarce)
    with Executor(1) as executor:
        busy = executor.submit(time.sleep, 600)
        eventually(busy.running)
        reader, writer = multiprocessing.Pipe(duplex=False)
        with reader:
            with writer:
                call = (Tensor(writer),) if is_bound else (write, writer)
                canceled = executor.submit(*call, 1)
                kept = executor.submit(*call, 2)
                assert canceled.cancel()
                busy.cancel(force=True)
                assert kept.result(TIMEOUT) == 2
            assert reader.recv_bytes() == b"\x02"
            assert reader.poll(TIMEOUT)
            with pytest.raises(EOFError):
                reader.recv_bytes()
