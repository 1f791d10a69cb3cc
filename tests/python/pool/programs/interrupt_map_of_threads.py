"""Interrupt the call in the argument, and print how many items finish."""

import signal
import sys
import threading
import time

from coterie import Pool

signal.signal(signal.SIGINT, signal.default_int_handler)
done, caught = [], threading.Event()


def work(number):
    if number == 10:
        main = threading.main_thread().ident
        while sys._current_frames()[main].f_code.co_name not in ("wait", "_advance"):
            time.sleep(0.001)
        signal.raise_signal(signal.SIGINT) if sys.platform == "win32" else signal.pthread_kill(
            main, signal.SIGINT
        )
        caught.wait()
    done.append(number)


# If KeyboardInterrupt passes through `eval`, some Pythons exit with SIGINT although it is caught.
call = eval(f"lambda: {sys.argv[1]}")
pool = Pool(1, backend="thread")
try:
    call()
except KeyboardInterrupt:
    caught.set()
pool.close()
pool.join()
print(len(done))
