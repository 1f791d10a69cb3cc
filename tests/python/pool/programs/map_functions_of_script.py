import multiprocessing
import sys

import coterie

FACTOR = 1


def early(x):
    return x * FACTOR


class Thing:
    def __init__(self, x):
        self.x = x


def begin(value):
    global FACTOR
    FACTOR = value


if __name__ == "__main__":

    def late(x):
        return Thing(early(x.x) + 1)

    with coterie.Pool(2, begin, (3,), context=multiprocessing.get_context(sys.argv[1])) as pool:
        print(pool.map(early, range(4)))
        print([thing.x for thing in pool.map(late, map(Thing, range(4)))])
