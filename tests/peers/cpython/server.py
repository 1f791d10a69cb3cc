"""Imports CPython's tests once, which takes longer than most of them run, and forks a process for each test.

Each line of the standard input has a test's name and the path for its output. The answer is a line with the id of the
process, which leads a session of its own, and later a line with its exit code.
"""

from __future__ import annotations

import os
import sys
import unittest


def main() -> None:
    import suite  # noqa: PLC0415 - spawned workers import this file, and most of them need no tests

    while line := sys.stdin.readline():
        name, path = line.rstrip("\n").split(" ", 1)
        if (child := os.fork()) == 0:
            os.setsid()
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(os.open(path, os.O_WRONLY | os.O_APPEND), 1)
            os.dup2(1, 2)
            unittest.main(suite, argv=["unittest", name])  # exits as a program does
        os.write(1, b"%d\n" % child)
        os.write(1, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


if __name__ == "__main__":
    main()
