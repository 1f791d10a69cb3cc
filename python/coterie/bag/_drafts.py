"""Drafts: the temporary files that workers write, and that `_writing` renames when all of them are complete."""

from __future__ import annotations

import contextlib
import os
import posixpath
import shutil
from collections.abc import Iterator
from typing import IO

from coterie._base.contexts import contextmanager
from coterie.bag._storage import OBJECT_STORE, Disk, Options, locate


def is_object_store(path: str) -> bool:
    """Return whether a path is in a bucket, possibly behind a cache."""
    return any(map(OBJECT_STORE.match, path.split("::")))


def draft_directory(path: str) -> str:
    """Return the directory for the drafts of a file."""
    # The directory is hidden, so that no pattern for the output files matches the drafts. It is next to the output
    # file, so that renaming a draft is atomic.
    return "{}/.{}.unfinished".format(*posixpath.split(path))


@contextmanager
def draft_of(path: str, options: Options) -> Iterator[tuple[IO[bytes], str]]:
    """Open a draft for writing, and yield the file and its path within its file system."""
    system, inner, *_ = locate(path, options)
    directory = draft_directory(inner)
    # The name is random, because a cluster may compute a partition on two workers at once.
    draft = f"{directory}/{os.urandom(8).hex()}"
    try:
        file = system.open(draft, "wb")
    except FileNotFoundError:
        if is_object_store(path):  # `makedirs` would create the bucket
            raise
        system.makedirs(directory, exist_ok=True)
        file = system.open(draft, "wb")
    with file:
        if type(system) is Disk:
            # Copy the permissions before writing, as the file may be private. Some file systems have no permissions.
            with contextlib.suppress(OSError):
                shutil.copymode(inner, draft)
        yield file, draft
