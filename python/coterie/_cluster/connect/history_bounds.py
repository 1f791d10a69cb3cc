"""The bound on the history of a ``local:`` directory, which a file in the directory holds."""

from __future__ import annotations

from pathlib import Path

from coterie._base.durable import write_durably
from coterie._base.sizes import parse_bytes
from coterie._base.text import decode_text
from coterie.exceptions import ConfigError

FILE = "local.history"

_proposed: dict[Path, int] = {}


def propose(directory: Path, size: int) -> None:
    """Give a directory a bound, in bytes, if this process gets to create its store."""
    _proposed[directory] = size


def settle(directory: Path) -> int | None:
    """Return a directory's bound, if it has one. The caller has locked it, and is about to start its member."""
    file = directory / FILE
    if directory in _proposed and not (directory / "wal").exists() and not file.exists():
        write_durably(file, b"%d\n" % _proposed[directory])
    try:
        size = parse_bytes(decode_text(file.read_bytes(), file))
    except FileNotFoundError:
        return None
    except (OverflowError, ValueError):
        size = 0
    if not 0 < size < 2**63:
        raise ConfigError(f"{file} must contain a positive size, such as 16 MiB: correct or delete the file")
    return size
