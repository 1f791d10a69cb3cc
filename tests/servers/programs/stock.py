import numpy as np
import pandas as pd

ARRAY = np.array([])
TABLE = pd.DataFrame()
CONFIG = {"rate": 1, "hosts": {"blocked": []}}
# Each process gets the same results from these.
CONSTANT = np.arange(30_000)
SCALAR = np.array(1)
lazy = None


def fill():
    global ARRAY, TABLE
    ARRAY = np.arange(30_000)
    TABLE = pd.DataFrame(ARRAY)
    CONFIG["hosts"]["blocked"] += range(30_000)


def load():
    global lazy
    if lazy is None:
        lazy = np.arange(30_000)
