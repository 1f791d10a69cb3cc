import gc
import os
import warnings


def make_garbage():
    gc.set_threshold(1, 1, 1)
    [[number] for number in range(1000)]


os.register_at_fork(before=make_garbage)
from coterie import Pool

warnings.simplefilter("ignore", ResourceWarning)


class Service:
    def __init__(self):
        self.pool, self.itself = Pool(1), self


gc.collect()
gc.freeze()
gc.collect()  # the oldest generation is now small, so the collector examines it often
for _ in range(3):
    gc.set_threshold(0)
    assert Service().pool.map(abs, [-1]) == [1]
print("done")
