import multiprocessing
import sys

import numpy as np

import coterie

mapped = np.memmap(sys.argv[1], "f8", "w+", shape=2)
private = np.memmap(sys.argv[1], "f8", "c", shape=2)
raw = np.frombuffer(multiprocessing.RawArray("d", 2))
with coterie.Pool(2) as pool:

    def fill(index):
        mapped[index] = raw[index] = private[0] + index

    private[0] = 5
    pool.map(fill, range(2))
    assert mapped.tolist() == raw.tolist() == [5, 6]
    raw = np.frombuffer(multiprocessing.RawArray("d", 2))
    try:
        pool.map(fill, [0])
    except ValueError as error:
        sys.exit("read-only" not in str(error))
sys.exit("the write was lost")
