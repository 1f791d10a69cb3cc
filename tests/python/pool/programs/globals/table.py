"""table.py INTERFACE START_METHOD: prints which value of a global each kind of function sees in a worker."""

import contextlib
import functools
import multiprocessing
import operator
import sys

import library

import coterie

SETTING = "import"


def top_level():
    return SETTING


class Reader:
    def read(self):
        return SETTING


@contextlib.contextmanager
def open_workers(interface):
    """Yield a function that calls each of some functions in a worker."""
    if interface == "joblib":
        import joblib

        coterie.joblib.register()
        with joblib.parallel_config(backend="coterie", n_jobs=2, settings=["library.SETTING"]):
            yield lambda functions: joblib.Parallel()(joblib.delayed(each)() for each in functions)
    elif interface == "bag":
        yield lambda functions: coterie.bag.from_sequence(functions).map(operator.call).compute(processes=2)
    else:
        pool = coterie.Pool(1, backend="thread") if interface == "threads" else getattr(coterie, interface)(1)
        with pool:
            yield lambda functions: [pool.submit(each).result() for each in functions]


if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[2])
    SETTING = library.SETTING = "start"

    def guarded():
        return SETTING

    with open_workers(sys.argv[1]) as run:
        run([int, int])
        SETTING = library.SETTING = "call"

        def late():
            return SETTING

        partial = functools.partial(top_level)
        print(*run([top_level, partial, Reader().read, guarded, late, lambda: SETTING, library.read]))
