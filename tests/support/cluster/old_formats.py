"""Directories in each format, from `tests/data/formats.tar.xz`."""

import json
import tarfile
from pathlib import Path

ARCHIVE = Path(__file__).parents[2] / "data" / "formats.tar.xz"

Contents = dict[bytes, tuple[bytes, int]]


def unpack(name: str, directory: Path) -> Contents:
    """Put what the recorded directory `name` holds into `directory`, and return `written_contents`."""
    with tarfile.open(ARCHIVE) as archive:
        # Python 3.11.0 to 3.11.3 have no filters.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        entries = [entry for entry in archive if entry.name.startswith(f"{name}/")]
        for entry in entries:
            entry.name = entry.name.removeprefix(f"{name}/")
        archive.extractall(directory, entries)
    return written_contents(directory)


def written_contents(directory: Path) -> Contents:
    """Return the value and the revision of each key, as the release that wrote `directory` has read them."""
    contents = json.loads((directory / "contents.json").read_bytes())
    return {key.encode(): (value.encode(), revision) for key, (value, revision) in contents.items()}
