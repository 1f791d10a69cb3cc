"""Archives and backups as their users see them: through commands, and as files that all later releases must read."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import re
import struct
import tempfile
from pathlib import Path
from typing import NamedTuple

from coterie.__main__ import main


class CommandError(Exception):
    """A command has ended with status 1. The arguments are its complaints."""


def run_command(*words: object) -> str:
    """Run `coterie`, and return its output."""
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as err:
        status = main(list(map(str, words)))
    if status == 1:
        raise CommandError(
            *(line.removeprefix(f"coterie {words[0]}: ") for line in err.getvalue().splitlines())
        )
    assert status == 0
    return out.getvalue()


def problems_of(archive: Path | str, *options: str) -> list[str]:
    """Return what `coterie archive verify` finds."""
    try:
        run_command("archive", "verify", archive, *options)
    except CommandError as error:
        return list(error.args) or ["it fails silently"]
    return []


class Entry(NamedTuple):
    """A key in a backup."""

    value: bytes
    mod_revision: int
    create_revision: int
    version: int
    deadline: int = 0


def read_backup(content: bytes) -> tuple[int, dict[bytes, Entry]]:
    """Return the revision and the keys of a full backup."""
    file = io.BytesIO(content[16:])

    def read_field() -> bytes:
        return file.read(int.from_bytes(file.read(4), "little"))

    [revision] = struct.unpack_from("<4xQ", read_field())
    entries = {}
    while file.read(1) == b"\1":
        key = read_field()
        numbers = struct.unpack("<4x4Q", file.read(36))
        entries[key] = Entry(read_field(), *numbers)
    assert not file.read()
    return revision, entries


def extract(archive: Path | str, at: str | None = None) -> tuple[int, dict[bytes, Entry]]:
    """Restore an archive. Return the revision that was chosen, and the keys in the new directory."""
    with tempfile.TemporaryDirectory() as directory:
        data, backup = Path(directory, "data"), Path(directory, "backup")
        output = run_command(
            "restore", archive, "--data-dir", data, "--name", "new", *(["--at", at] if at else [])
        )
        run_command("backup", data, backup)
        [revision] = re.findall(r"use --at (\d+)", output)
        return int(revision), read_backup(backup.read_bytes())[1]


class ArchiveFile(NamedTuple):
    """A full copy or a file of changes, with the numbers in its name."""

    path: Path
    after: int
    revision: int
    time: int


def files_of(archive: Path | str, kind: str) -> list[ArchiveFile]:
    """Return the files of the kind "full" or "changes", the oldest first."""
    paths = sorted(Path(archive).glob(f"{kind}-*"))
    return [ArchiveFile(path, *map(int, path.name.split("-")[1:4])) for path in paths]


def add_file(archive: Path, kind: str, span: tuple[int, int], time: int, content: bytes) -> str:
    """Write the file for a span of revisions, and return its name."""
    name = f"{kind}-{span[0]:016}-{span[1]:016}-{time:014}-{hashlib.sha256(content).hexdigest()}"
    archive.mkdir(exist_ok=True)
    (archive / name).write_bytes(content)
    return name


def revision_of(archive: Path | str) -> int:
    """Return the revision of the last checkpoint; 0 if there is none."""
    try:
        return json.loads(Path(str(archive).removeprefix("file://"), "identity").read_bytes())["revision"]
    except FileNotFoundError:
        return 0
