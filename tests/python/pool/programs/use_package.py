"""use_package.py PACKAGE CODE: run the code in a worker, before and after this process has run it."""

import importlib
import io
import string
import sys
from concurrent.futures import ThreadPoolExecutor as Threads

import numpy as np

name, work = sys.argv[1:]
package = importlib.import_module(name)

import coterie

x = np.random.default_rng(0).random((600, 600))


def use(_):
    exec(work, {"io": io, "Threads": Threads, "numpy": np, "x": x, name: package})
    return getattr(string, "SETTING", "lost")


string.SETTING = "seen"
for _ in range(2):
    # With one worker, the libraries may use all CPUs there.
    with coterie.Pool(1, settings=[]) as pool:
        print(*pool.map(use, [0]))
    use(0)
