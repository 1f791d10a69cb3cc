import signal
import threading
import time

import coterie.array as da


def slow(block):
    for _ in range(20):
        time.sleep(0.02)
    return block


threading.Timer(0.1, lambda: signal.raise_signal(signal.SIGINT)).start()
try:
    da.ones(10, chunks=5).map_blocks(slow, dtype=float).compute(threads=2)
except KeyboardInterrupt:
    print("interrupted")
