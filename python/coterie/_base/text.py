"""Turns the bytes of a user's file into text."""

from __future__ import annotations

import json
import os

from coterie.exceptions import ConfigError


def decode_text(
    content: bytes,
    name: str | os.PathLike[str],
    encoding: str | None = None,
    remedy: str = "save it as UTF-8",
) -> str:
    """Return the text of the file `name`. By default it is UTF-8, or UTF-16 with a byte-order mark."""
    try:
        return content.decode(encoding or json.detect_encoding(content)).removeprefix("\ufeff")
    except UnicodeError as error:
        raise ConfigError(
            f"{os.fspath(name)} is not {encoding or 'UTF-8'} text ({error}): {remedy}"
        ) from None
    except LookupError:
        raise ConfigError(f"encoding is {encoding!r}; it must be an encoding such as 'cp1252'") from None
