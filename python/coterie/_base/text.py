"""Turns the bytes of a user's file into text."""

from __future__ import annotations

import os

from coterie._coterie import marked_encoding
from coterie.exceptions import ConfigError

# The codecs that drop each byte-order mark.
_CODECS = {None: "utf-8", "UTF-8": "utf-8-sig", "UTF-16LE": "utf-16", "UTF-16BE": "utf-16"}


def decode_text(
    content: bytes,
    name: str | os.PathLike[str],
    encoding: str | None = None,
    remedy: str = "save it as UTF-8",
) -> str:
    """Return the text of the file `name`. By default it is UTF-8, or UTF-16 with a byte-order mark."""
    # Other forms of Unicode may decode without an error, but have a NUL in each ASCII character.
    if encoding is None and "\0" in content[:8].decode(encoding_of(content), "ignore"):
        raise ConfigError(
            f"{os.fspath(name)} is not UTF-8 text, and may be UTF-32 or UTF-16 without a mark: {remedy}"
        )
    try:
        return content.decode(encoding or encoding_of(content)).removeprefix("\ufeff")
    except UnicodeError as error:
        raise ConfigError(
            f"{os.fspath(name)} is not {encoding or marked_encoding(content) or 'UTF-8'} text ({error}): {remedy}"
        ) from None
    except LookupError:
        raise ConfigError(f"encoding is {encoding!r}; it must be an encoding such as 'cp1252'") from None


def encoding_of(start: bytes) -> str:
    """Return the codec for a file that starts with these bytes: that of its byte-order mark, or else UTF-8."""
    return _CODECS[marked_encoding(start)]
