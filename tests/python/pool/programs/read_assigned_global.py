import multiprocessing
import sys

import coterie

model, loads = None, 0


def load():
    global model, loads
    if model is None:
        model, loads = 10, loads + 1


def make():
    return lambda: (load(), model)


if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1]) if sys.argv[1] else None
    with coterie.Pool(1, context=context) as pool:
        for offset in (1, 2):
            print(pool.map(lambda number: load() or (model * number + offset, loads), [1, 2]))
        if context is None:
            pool.apply(make)  # a function that comes back does not bring the worker's globals here
    print(model)
