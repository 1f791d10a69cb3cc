"""What the programs of `test_other_processes.py` share. Their first arguments are a URL, a secret and a name."""

import os
import sys
import traceback

import coterie

settings = {"url": sys.argv[1], "secret": bytes.fromhex(sys.argv[2]), "timeout": 60}
name = sys.argv[3]


def in_child(function):
    if not (child := os.fork()):
        try:
            function()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


def fails(function, kind=coterie.StoppedError):
    try:
        function()
    except kind:
        return True
    return False
