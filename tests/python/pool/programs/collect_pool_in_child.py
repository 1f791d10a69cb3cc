import gc
import os
import warnings

os.register_at_fork(after_in_child=gc.collect)  # runs before Coterie's own function
from coterie import Pool

warnings.simplefilter("ignore", ResourceWarning)


class Service:
    def __init__(self):
        self.pool, self.itself = Pool(1), self


def sockets():
    return sum("socket:" in os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd"))


gc.disable()
before = sockets()
Service().pool.map(abs, [-1])
print(sockets() > before, flush=True)
if os.fork() == 0:
    print(sockets() == before, flush=True)
    os._exit(0)
os.wait()
