"""Objects with cached properties."""

import dataclasses
import enum
import logging
import os
import random
import sqlite3
import threading
from functools import cached_property
from pathlib import Path

import numpy as np

Color = enum.Enum("Color", "RED GREEN BLUE")


@dataclasses.dataclass
class Limits:
    rows: int


@dataclasses.dataclass(frozen=True)
class Frozen:
    @cached_property
    def hosts(self):
        return ["a"]


class Config:
    @cached_property
    def output(self):
        return Path("default")

    @cached_property
    def params(self):
        return {"tree": {"depth": 1}}

    @cached_property
    def limits(self):
        return Limits(1)

    @cached_property
    def weights(self):
        return np.ones(3)


class State:
    """Each value is equal in all processes, is no plain data, or is too large to compare."""

    @cached_property
    def unordered(self):
        words = set("abcdefghijk")
        return [words, dict.fromkeys(words), set(map(Path, words)), set(Color), float("nan")]

    @cached_property
    def log(self):
        log = logging.getLogger("shop")
        log.setLevel(os.getpid())
        return log

    @cached_property
    def database(self):
        return {"pid": os.getpid(), "connection": sqlite3.connect(":memory:")}

    @cached_property
    def lock(self):
        return threading.Lock()

    @cached_property
    def generator(self):
        return random.Random()

    @cached_property
    def table(self):
        return [os.getpid()] * 100_000

    @cached_property
    def unused(self):
        return os.getpid()


cfg, FROZEN, state = Config(), [Frozen()], State()


def look():
    _ = state.unordered, state.log, state.database, state.lock, state.generator, state.table
    return repr([cfg.output, cfg.params, cfg.limits, cfg.weights, FROZEN[0].hosts])
