import multiprocessing
import os
import pathlib
import signal
import sys
import time

import coterie

stopping = []
here = pathlib.Path(__file__).parent


def work():
    (here / f"busy-{os.getpid()}").touch()
    while not (here / "go").exists():
        time.sleep(0.01)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(1))
    with coterie.Executor(2, multiprocessing.get_context(sys.argv[1])) as executor:
        assert executor.submit(abs, -1).result() == 1
        calls = [executor.submit(work) for _ in range(3)]
        print("begun", flush=True)
        while not stopping:
            time.sleep(0.01)
        (here / "go").touch()
        print([call.result() for call in calls])
    if sys.argv[1] == "fork":  # only once: workers that survive SIGTERM are killed after 30 seconds
        with coterie.Pool(2) as pool:
            pool.map_async(time.sleep, [600] * 8)
            while not pool.stats().user_code:
                time.sleep(0.01)
