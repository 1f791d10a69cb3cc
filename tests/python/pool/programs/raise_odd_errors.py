import multiprocessing
import sys

import coterie
import coterie.array as ca
import coterie.bag as cb
from support.serialization.odd_errors import ERRORS, check_arrival, fail

if sys.argv[1] == "tblib":
    import tblib.pickling_support

    tblib.pickling_support.install()
settings = {
    "dask": {"engine": "dask"},
    "spawn": {"context": multiprocessing.get_context("spawn")},
    "tblib": {},
}
with coterie.Pool(1, **settings[sys.argv[1]]) as pool:
    for name in ERRORS:
        check_arrival(lambda: pool.apply(fail, (1, name)), name)
        if sys.argv[1] == "dask":
            with coterie.use_engine("dask"):
                check_arrival(cb.range(2, npartitions=2).map(fail, name).compute, name)
                check_arrival(ca.ones(4, chunks=2).map_blocks(fail, name, dtype=float).compute, name)
print("arrived")
