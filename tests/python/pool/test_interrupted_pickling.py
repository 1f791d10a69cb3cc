"""Ctrl-C while this process pickles an argument or unpickles a result reaches the caller, and loses nothing silently."""

from __future__ import annotations

import _thread
import signal
import time
from concurrent.futures import CancelledError

import pytest

from coterie import Pool
from coterie._pool.lazy import Feed, IMapIterator
from coterie._pool.pool import runtime_of
from support.waiting import TIMEOUT, eventually


class Interrupting:
    """Raises `KeyboardInterrupt` when it is pickled, as a Ctrl-C at that moment does."""

    def __reduce__(self):
        signal.default_int_handler(signal.SIGINT, None)


class Result:
    """Is unpickled as the result of a call."""

    def __init__(self, *reduced):
        self.reduced = reduced

    def __reduce__(self):
        return self.reduced


def press_ctrl_c():
    raise KeyboardInterrupt


def with_pending_signal(number):
    """Return a result that is unpickled as None. Item 3 leaves a signal pending, which Python handles later."""
    return Result(_thread.interrupt_main, ()) if number == 3 else number


def ignore_ctrl_c():
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def test_an_interrupted_argument_raises_at_once():
    with Pool(2) as pool:
        with pytest.raises(KeyboardInterrupt):
            pool.apply_async(id, (Interrupting(),))
        with pytest.raises(KeyboardInterrupt):
            pool.map(time.sleep, [600, Interrupting()], 1)


def test_an_interrupted_result_does_not_wait_for_the_other_items():
    with Pool(2) as pool, pytest.raises(KeyboardInterrupt):
        pool.map(lambda slow: time.sleep(600) if slow else Result(press_ctrl_c, ()), [False, True], 1)


def test_a_map_with_an_interrupted_result_has_no_gaps():
    with Pool(1) as pool:
        result = pool.map_async(lambda x: 1 / (x != 4) and with_pending_signal(x), range(6), 6)
        eventually(lambda: pool.stats().waiting == 0)
        for _ in range(2):
            with pytest.raises(KeyboardInterrupt):
                result.get(TIMEOUT)


def test_a_call_keeps_its_result():
    with Pool(1) as pool:
        result = pool.apply_async(with_pending_signal, (3,))
        with pytest.raises(KeyboardInterrupt):
            result.get(TIMEOUT)
        assert result.get(TIMEOUT) is None


@pytest.mark.parametrize("options", [{}, {"chunksize": 2}, {"outcomes": True}])
def test_a_lazy_map_keeps_its_results(options):
    with Pool(1, ignore_ctrl_c) as pool:
        results, received = pool.imap(with_pending_signal, range(4), **options), []
        with pytest.raises(KeyboardInterrupt):
            received.extend(results)
        received.extend(results)
        assert [getattr(each, "value", each) for each in received] == [0, 1, 2, None]


def test_a_pool_can_be_joined_after_the_start_of_a_lazy_map_was_interrupted():
    with Pool(1) as pool:
        with pytest.raises(KeyboardInterrupt):
            pool.imap(id, [Interrupting()] * 100, 2)
        pool.close()
        pool.join()


def test_a_lazy_map_does_not_skip_the_items_whose_submission_was_interrupted():
    with Pool(1, ignore_ctrl_c) as pool:
        feed = Feed(runtime_of(pool), id, [0] * 8 + [Interrupting()] * 2 + [0] * 100, 2)
        feed.submitter.in_background = True  # but without a thread, so that the reader submits all items
        results = IMapIterator(feed)
        with pytest.raises(KeyboardInterrupt):
            list(results)
        with pytest.raises(CancelledError):
            list(results)
