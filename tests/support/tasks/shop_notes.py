"""How the jobs of a shop talk to their test: through files in the working directory. `workers.py` copies this module there."""

import time
from pathlib import Path


def note(*words):
    with Path("notes").open("a") as file:
        print(*words, file=file)


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)
