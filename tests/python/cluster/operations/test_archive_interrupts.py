"""Ctrl-C or SIGTERM may reach the archiver at any point of an access to its storage."""

import contextlib
import gc
import itertools
import sys
import time

from coterie._cluster.operations.archive_files import Location
from support.waiting import TIMEOUT


@contextlib.contextmanager
def interrupt_at(point):
    """Raise at one of the points where Python handles signals: the start of a function, or the end of a built-in one."""
    points = itertools.count()

    def profile(_frame, event, _argument):
        if event in ("call", "c_return") and next(points) == point:
            raise KeyboardInterrupt

    gc.disable()  # a finalizer would swallow the exception
    try:
        yield profile
    finally:
        gc.enable()


def test_an_interrupt_stays_an_interrupt_and_writes_keep_their_order(tmp_path):
    location = Location(str(tmp_path))
    location.timeout = TIMEOUT
    written = []

    def write_slowly():
        time.sleep(0.005)
        written.append("first")

    for point in itertools.count():
        with interrupt_at(point) as profile, contextlib.suppress(KeyboardInterrupt):
            sys.setprofile(profile)
            location._access(write_slowly)
            sys.setprofile(None)
            break
        location._access(lambda: written.append("second"))
        time.sleep(0.01)
        assert written[-1] == "second"
    assert ("first", "second") in itertools.pairwise(written)
