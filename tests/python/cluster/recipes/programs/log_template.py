"""A shared class. The test puts the body of `add` between the braces."""

# ruff: noqa: B018, F401 - the bodies use the imports

import datetime as dt
import functools
import os
import random
import secrets
import time
import uuid
from datetime import date, datetime
from random import choice, random as draw
from time import monotonic
from uuid import uuid4 as new_id

from coterie.client import reads


def timed(method):
    @functools.wraps(method)
    def call(self):
        time.perf_counter()
        return method(self)

    return call


class Log:
    def __init__(self):
        self.values, self.rng, self.time = [], random.Random(1), date(2020, 1, 1)

    @timed
    def add(self):
        {}

    @reads
    def age(self):
        return time.time()
