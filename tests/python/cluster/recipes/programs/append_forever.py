"""Append to a shared object and read its length until killed, and print the start and the end of each call."""

import contextlib
import json
import random
import sys
import time
import uuid

import coterie
from coterie.client import reads


class Log:
    def __init__(self):
        self.names = []

    def add(self, name):
        self.names.append(name)
        return len(self.names)

    def size(self):
        return len(self.names)

    @reads
    def length(self):
        return len(self.names)


def report(*fields):
    print(json.dumps(fields), flush=True)


url, secret, *only_print = sys.argv[1:]
with coterie.connect(url, secret=bytes.fromhex(secret), timeout=60) as client:
    log = client.object("log", Log)
    if only_print:
        print(*log.names)
    while not only_print:
        method, name = random.choice(["add", "add", "size", "length"]), uuid.uuid4().hex[:12]
        report("add" if method == "add" else "read", start := time.monotonic_ns(), name)
        with contextlib.suppress(coterie.UnavailableError, coterie.UnknownOutcomeError):
            count = log.add(name) if method == "add" else getattr(log, method)()
            report("end", start, time.monotonic_ns(), count)
