"""A user's function can keep a connection in a `threading.local`, although it runs on a native thread."""

import contextlib
import decimal
import multiprocessing.pool
import sqlite3
import threading

import numpy as np
import pytest

import coterie
import coterie.array as da


class Session:
    def __init__(self, closed):
        self.connection = sqlite3.connect(":memory:")
        self.connection.create_function("zero", 0, int)  # `close` releases it through PyGILState_Ensure
        self.closed = closed

    def __del__(self):
        self.connection.close()  # SQLite refuses this on any other thread
        self.closed.append(threading.get_ident())


class Database:
    """Opens one session for each thread but the main one, and records the threads."""

    def __init__(self):
        self.local = threading.local()
        self.opened = []
        self.closed = []

    def use(self, value):
        if threading.current_thread() is threading.main_thread():
            return value
        if not hasattr(self.local, "session"):
            self.local.session = Session(self.closed)
            self.opened.append(threading.get_ident())
        self.local.session.connection.execute("select 1")
        return value


@pytest.mark.parametrize("threads", [1, 3])
def test_a_thread_of_an_array_opens_one_session_and_closes_it(threads):
    database = Database()
    x = da.arange(100, chunks=1).map_blocks(lambda block: database.use(np.array(block)), dtype=int)
    assert x.compute(num_workers=threads).tolist() == list(range(100))
    assert 1 <= len(database.opened) <= threads
    assert sorted(database.closed) == sorted(database.opened)


def test_a_block_does_not_get_the_context_of_an_earlier_block():
    def precision(block):
        seen = np.array(block) + decimal.getcontext().prec
        decimal.getcontext().prec = 3
        return seen

    with decimal.localcontext():
        x = da.zeros(10, chunks=1).map_blocks(precision, dtype=float)
        assert x.compute(num_workers=1).tolist() == [decimal.DefaultContext.prec] * 10


@pytest.mark.parametrize("backend", ["process", "thread", "standard library"])
def test_the_callbacks_of_a_pool_share_a_session_until_the_pool_ends(backend):
    database = Database()
    is_ours = backend != "standard library"
    pool = coterie.Pool(2, backend=backend) if is_ours else multiprocessing.pool.ThreadPool(2)
    with contextlib.closing(pool):
        for number in range(50):
            assert pool.apply_async(abs, (-number,), callback=database.use).get() == number
        assert len(database.opened) == 1
        assert not database.closed
    pool.join()
    assert database.closed == database.opened
