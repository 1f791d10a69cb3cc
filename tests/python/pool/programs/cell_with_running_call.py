import multiprocessing
import time

import coterie

go, running = multiprocessing.Event(), multiprocessing.Value("i", 0)


def work(waits):
    with running:
        running.value += 1
        count = running.value
    go.wait() if waits else time.sleep(0.002)
    with running:
        running.value -= 1
    return version, count


version = 1
pool = coterie.Pool(2)
old, text = pool.apply_async(work, (True,)), pool.share(b"shared")
