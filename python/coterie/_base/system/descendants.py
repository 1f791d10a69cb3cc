"""Finds the processes that this one has started, directly or not. Only for Unix."""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36


def adopt_orphans(*, adopts: bool = True) -> None:
    """On Linux, become the parent of each descendant whose own parent ends, so that none can leave the tree."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (adopts, 0, 0, 0)))


def find(spared: Collection[int] = ()) -> list[int]:
    """Return the descendants, parents first, except for the `spared` ones and theirs. Zombies are included."""
    children = defaultdict(list)
    for process, parent in _parents():
        if process not in spared:
            children[parent].append(process)
    tree = [os.getpid()]
    for process in tree:
        tree += children.pop(process, [])
    return tree[1:]


def _parents() -> Iterator[tuple[int, int]]:
    """Yield each process of this machine with its parent."""
    if sys.platform == "linux":
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError, IndexError):  # the process has ended
                yield int(path.name), int((path / "stat").read_bytes().rpartition(b")")[2].split()[1])
    else:
        with subprocess.Popen(["/bin/ps", "-A", "-o", "pid=", "-o", "ppid="], stdout=subprocess.PIPE) as ps:
            rows = [line.split() for line in ps.communicate()[0].splitlines()]
        yield from ((int(process), int(parent)) for process, parent in rows if int(process) != ps.pid)
