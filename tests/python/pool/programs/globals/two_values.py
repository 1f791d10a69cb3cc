"""two_values.py START_METHOD: prints the results or errors of tasks that read a global both by value and by name."""

import argparse
import json
import multiprocessing
import sys

import library

import coterie

RATE = 1
LIMITS = {"low": 1}
OPTIONS = argparse.Namespace(is_dry=False)
FACTOR = 1
UNCHANGED = [float("nan"), {"a", "b", "c"}, object(), argparse.Namespace(level=1)]
INITIALIZED = None
ONLY_BY_VALUE = 1


def read_all():
    return RATE, LIMITS, OPTIONS, len(UNCHANGED), INITIALIZED


def read_rate():
    return read_all()[0]


class Scaler:
    def scale(self, number):
        return number * FACTOR


def initialize():
    global INITIALIZED
    INITIALIZED = "by the worker"


if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[1])
    tasks = {
        "unchanged": lambda _: (len(UNCHANGED), read_rate()),
        "initialized": lambda _: (INITIALIZED, read_rate()),
        "only by value": lambda _: (ONLY_BY_VALUE, read_rate()),
        "rebound": lambda _: (RATE, read_rate()),
        "again": lambda _: (RATE + 1, read_rate()),
        "item": lambda _: (LIMITS["low"], read_rate()),
        "attribute": lambda _: (OPTIONS.is_dry, read_rate()),
        "method": lambda _: (FACTOR, Scaler().scale(1)),
        "module": library.make_reader_of_both(),
    }
    outcomes = {}
    with coterie.Pool(2, initialize) as pool:
        RATE = FACTOR = ONLY_BY_VALUE = LIMITS["low"] = 2
        OPTIONS.is_dry = True
        library.SETTING = "call"
        for name, task in tasks.items():
            try:
                outcomes[name] = pool.map(task, range(8))[0]
            except coterie.ConfigError as error:
                outcomes[name] = str(error)
        outcomes["afterwards"] = pool.apply(read_rate)
    print(json.dumps(outcomes))
