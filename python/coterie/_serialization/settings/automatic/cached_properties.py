"""Compares the values of cached properties, which each process computes for itself. This only leads to a warning."""

from __future__ import annotations

import contextlib
import enum
import pickle
import sys
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

from coterie._base.inspection.objects import read_namespace
from coterie._base.inspection.origins import is_user_code
from coterie._serialization.fingerprints import ATOMS
from coterie._serialization.settings.descriptions import (
    Description,
    Scope,
    is_constant,
    is_resource,
    list_cached,
    read_parts,
    refuse_object,
)
from coterie._serialization.settings.merging import MISSING, Path, follow_path

# Each `Parallel` call pays for the comparison, so it covers only this much memory: of one value, and of all values.
_BYTES_MAX = 1 << 16
_TOTAL_BYTES_MAX = 1 << 18


def digest_cached(modules: Mapping[str, Description], scope: Scope) -> dict[Path, int]:
    """Return the digests of the described objects' cached properties that hold plain data, and are not copied."""
    digests: dict[Path, int | None] = {}
    visited: set[int] = set()
    total = 0

    def visit(path: Path, description: Description, owner: object) -> None:
        nonlocal total
        visited.add(description.address)
        kind: Any = type(owner)
        for name in list_cached(kind):
            if name not in scope.attributes and total < _TOTAL_BYTES_MAX:
                digests[*path, name], size = _digest(read_namespace(owner).get(name, MISSING))
                total += size
        values = read_parts(owner) if description.parts else {}
        for key, part in (description.parts or {}).items():
            if part.address and part.address not in visited:
                visit((*path, key), part, values.get(key))

    for module, description in modules.items():
        with contextlib.suppress(Exception):  # an unusual object may refuse to be inspected
            visit((module,), description, sys.modules[module])
    return {path: digest for path, digest in digests.items() if digest is not None}


def find_different(digests: Mapping[Path, int]) -> Iterator[Path]:
    """Yield the cached properties that this process has computed too, as other plain data."""
    for path, digest in digests.items():
        with contextlib.suppress(Exception):  # this process may have any other object there
            if path[0] in sys.modules and _digest(follow_path(path))[0] not in (None, digest):
                yield path


def _digest(root: object) -> tuple[int | None, int]:
    """Return a checksum of small, plain data, or None for anything else, and the bytes that were read.

    Unlike the digest of a `Description`, it has a bounded cost, and never depends on the order of a set or a dict.
    """
    room = _BYTES_MAX

    def render(value: Any) -> str:
        nonlocal room
        kind: Any = type(value)
        if value is MISSING or sys.getsizeof(value) > room:
            refuse_object(value)
        room -= sys.getsizeof(value)
        if kind in ATOMS or issubclass(kind, enum.Enum):
            return ascii(value)
        if issubclass(kind, (list, tuple, deque)):
            return f"[{','.join(map(render, value))}]"
        if issubclass(kind, (dict, set, frozenset)):
            items = dict.items(value) if issubclass(kind, dict) else value
            return f"{{{','.join(sorted(map(render, items)))}}}"
        if kind.__module__ == "numpy" and value.nbytes < room:
            return render(value.tolist())
        if is_constant(value):
            return pickle.dumps(value).hex()
        if is_resource(value) or not (is_user_code(kind) or kind.__module__ in ("types", "argparse")):
            refuse_object(value)
        return render({key: each for key, each in read_parts(value).items() if key not in list_cached(kind)})

    checksum = None
    with contextlib.suppress(Exception):
        checksum = zlib.crc32(render(root).encode())
    return checksum, _BYTES_MAX - room
