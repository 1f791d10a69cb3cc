import os
import pathlib
import subprocess
import sys
import time

import coterie


def start_sleeper(path):
    sleeper = subprocess.Popen(
        [sys.executable, "-c", "import time; time.sleep(600)"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    pathlib.Path(path + ".new").write_text(f"{os.getpid()} {sleeper.pid}")
    os.replace(path + ".new", path)
    time.sleep(600)


if __name__ == "__main__":
    with coterie.Executor(1) as executor:
        future = executor.submit(start_sleeper, sys.argv[1])
        input()
        future.cancel(force=True)
        input()
