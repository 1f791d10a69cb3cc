"""Workers that ignore Ctrl-C finish a lazy map, wherever Ctrl-C meets its reader."""

import itertools
import signal
import sys

import pytest

from coterie import Pool
from coterie._pool.lazy import Feed, IMapIterator
from coterie._pool.pool import runtime_of
from coterie._pool.submitter import Submitter


def interrupt_submission(step):
    """Raise `KeyboardInterrupt` at a place where Python handles signals: a function starts, or a built-in returns."""
    steps = itertools.count()

    def interrupt(frame, event, _):
        is_submitting = frame.f_globals["__name__"] == Submitter.__module__
        if is_submitting and event in ("call", "c_return") and next(steps) == step:
            raise KeyboardInterrupt

    sys.setprofile(interrupt)


@pytest.mark.parametrize("chunksize", [1, 4])
@pytest.mark.parametrize("backend", ["thread", pytest.param("process", marks=pytest.mark.slow)])
def test_each_item_runs_once_if_ctrl_c_arrives_while_the_reader_submits(backend, chunksize):
    initializer = () if backend == "thread" else (signal.signal, (signal.SIGINT, signal.SIG_IGN))
    with Pool(1, *initializer, backend=backend) as pool:
        pool.apply(int)  # the initializer has run
        for step in itertools.count():
            feed = Feed(runtime_of(pool), abs, range(30), chunksize)
            feed.submitter.in_background = True  # but without a thread, so that the reader submits all items
            results = IMapIterator(feed)
            received = []
            try:
                interrupt_submission(step)
                received.extend(results)
                break
            except KeyboardInterrupt:
                assert [*received, *results] == list(range(30)), step
            finally:
                sys.setprofile(None)
    assert step > 20
