import itertools
import resource
import sys

import coterie


def peak():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> (20 if sys.platform == "darwin" else 10)


with coterie.Pool(2, backend=sys.argv[1]) as pool:
    results = getattr(pool, sys.argv[2])(abs, itertools.count())
    for _ in itertools.islice(results, 50_000):
        pass
    before = peak()
    for _ in itertools.islice(results, 500_000):
        pass
    print(peak() - before)
