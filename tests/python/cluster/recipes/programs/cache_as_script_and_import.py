"""Prints the process that has computed a result. Run it as a script, or import it."""

import os
import sys

import coterie

with coterie.connect(sys.argv[1], timeout=60) as client:

    @client.cached("processes", ttl=600)
    def process():
        return os.getpid()

    print(process())
