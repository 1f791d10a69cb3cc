import os
import signal
import threading
import time

import coterie

threading.Thread(target=time.sleep, args=(3600,), daemon=True).start()
pool = coterie.Pool(2)


def interrupt():
    # The start of a worker also counts as time in user code, so that alone does not show that the map has begun.
    while not pool.stats().waiting or pool.stats().user_code < 0.1:
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGINT)


threading.Thread(target=interrupt).start()
began = time.monotonic()
try:
    pool.map(lambda x: time.sleep(60), range(8))
except KeyboardInterrupt:
    print("interrupted", time.monotonic() - began < 30)
print(pool.map(lambda x: x * x, range(4)))
pool.close()
pool.join()
