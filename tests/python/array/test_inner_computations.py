"""A computation that finds an unknown length uses the threads that the caller chose."""

import threading
import time

import numpy as np
import pytest

import coterie.array as da
from coterie.array._core import calls, context


class Source:
    """A slow source that notices whether two threads read it at once."""

    shape = (4 * calls.PIECE,)
    ndim = 1
    dtype = np.dtype("i8")

    def __init__(self):
        self.readers = set()
        self.has_overlapped = False

    def __getitem__(self, part):
        self.readers.add(threading.get_ident())
        time.sleep(0.02)
        if len(self.readers) > 1:
            self.has_overlapped = True
        self.readers.remove(threading.get_ident())
        return np.arange(*part[0].indices(self.shape[0])) // calls.PIECE


def in_unknown_blocks(x):
    return x.map_blocks(np.unique, dtype=x.dtype, chunks=((np.nan,) * x.npartitions,))


@pytest.mark.slow
@pytest.mark.parametrize("method", ["compute", "persist"])
@pytest.mark.parametrize("settings", [{"threads": 1}, {"num_workers": 1}, {"scheduler": "sync"}], ids=str)
@pytest.mark.parametrize("function", [da.unique, in_unknown_blocks])
def test_one_thread_reads_at_a_time(function, settings, method):
    source = Source()
    x = function(da.from_array(source, calls.PIECE, lock=False))
    assert getattr(x, method)(**settings).tolist() == [0, 1, 2, 3]
    assert not source.has_overlapped


def test_the_choice_ends_with_a_failed_computation():
    before = context.current_context().threads
    x = da.arange(4).map_blocks(lambda block: block[[9]], dtype="i8", chunks=((np.nan,),))
    with pytest.raises(IndexError):
        x.compute(threads=before + 1)
    assert context.current_context().threads == before
