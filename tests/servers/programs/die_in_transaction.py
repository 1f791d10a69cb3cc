"""die_in_transaction.py URL SECRET STEP DATABASE DATABASE: kill this process at one step of a transaction."""

import os
import signal
import sys

import psycopg

import coterie
from coterie import DatabaseTransaction

step, addresses = int(sys.argv[3]), sys.argv[4:6]
steps = 0


def dying(function):
    def call(*args, **named):
        global steps
        for _ in "before", "after":
            if steps == step:
                os.kill(os.getpid(), signal.SIGKILL)
            steps += 1
            if _ == "before":
                result = function(*args, **named)
        return result

    return call


for name in "tpc_begin", "tpc_prepare", "tpc_commit":
    setattr(psycopg.Connection, name, dying(getattr(psycopg.Connection, name)))
DatabaseTransaction._decide = dying(DatabaseTransaction._decide)
with coterie.connect(sys.argv[1], secret=bytes.fromhex(sys.argv[2]), timeout=20) as client:
    one, other = map(psycopg.connect, addresses)
    with coterie.transaction(client, one, other):
        one.execute("UPDATE accounts SET amount = amount - 1")
        other.execute("UPDATE accounts SET amount = amount + 1")
print("done", steps)
