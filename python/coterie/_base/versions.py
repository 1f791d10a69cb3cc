"""The versions of remote files. Ranges of a file belong together only if they come from the same version."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from coterie._base.address import without_password

# The headers, and the fields of fsspec's descriptions, that change when a file is replaced. The most exact come first.
_TAGS = (
    "generation",
    "ETag",
    "etag",
    "Last-Modified",
    "LastModified",
    "last_modified",
    "mtime",
    "modify",
    "created",
)


class Version(NamedTuple):
    """What a server has said about a file. A field is None if it has not said that."""

    size: int | None = None
    tag: str | None = None

    def check(self, later: Version, name: str) -> None:
        """Raise OSError if a later response shows that the file has changed."""
        if any(None not in pair and pair[0] != pair[1] for pair in zip(self, later, strict=True)):
            raise OSError(
                f"{without_password(name)} has changed while it was being read: compute the result again"
            )


def version_of(fields: Mapping[str, Any], size: int | None) -> Version:
    """Return the version that the headers of a response give, or fsspec's description of a file."""
    # A proxy may mark the same ETag as weak.
    tags = (str(fields[name]).removeprefix("W/") for name in _TAGS if fields.get(name))
    return Version(size, next(tags, None))


def size_in(content_range: str) -> int | None:
    """Return the size of the file that a Content-Range header gives."""
    match = re.search(r"/(\d+)$", content_range)
    return int(match[1]) if match else None
