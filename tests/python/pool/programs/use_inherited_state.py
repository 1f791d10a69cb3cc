import multiprocessing
import string

from coterie import Pool

lock, total = multiprocessing.Lock(), multiprocessing.Value("i", 0)


def begin(values):
    global table
    table = values


def work(x):
    with lock:
        total.value += x
    return table[x], getattr(string, "LEVEL", None)


string.LEVEL = "changed"
for _ in range(2):
    with Pool(2, begin, ("ab",)) as pool:
        print(pool.map(work, range(2)), total.value)
