import gc
import multiprocessing
import os
import threading
import time
import warnings

from coterie import Pool
from coterie._pool.starters.templates import Template

warnings.simplefilter("ignore")
gc.disable()
collected, reap = threading.Event(), Template.reap


def collect_and_reap(template, worker):
    gc.collect()
    collected.set()
    return reap(template, worker)


Template.reap = collect_and_reap
pool = Pool(2)
pool.itself, worker = pool, pool.apply(os.getpid)
del pool
os.kill(worker, 9)
if not collected.wait(50):
    os._exit(1)
while multiprocessing.active_children():
    time.sleep(0.01)
