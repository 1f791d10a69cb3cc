"""A module whose globals are only used. Their pickles differ between processes, or they have none."""

import dataclasses
import enum
import functools
import logging
import pathlib
import random
import re
import sqlite3
import threading

import web

log = logging.getLogger("shop")
lock = threading.Lock()
db = sqlite3.connect(":memory:")
client = web.Client()
WORDS = {"a", "b", "c", "d", ("e", 1)}
INDEX = {word: [] for word in WORDS}
LARGE = {str(number) for number in range(1000)}
ROOT = pathlib.Path("a")
PATTERN = re.compile("a")
RANDOM = random.Random(1)


class Mode(enum.Enum):
    FAST = 1


@dataclasses.dataclass
class Options:
    mode: Mode = Mode.FAST


@functools.cache
def options():
    return Options()


@functools.cache
def square(number):
    return number * number


def look():
    client.send()
    db.execute("select 1")
    log.debug(str(ROOT))
    return square(options().mode.value)
