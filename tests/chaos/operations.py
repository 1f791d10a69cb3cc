"""An archive that runs through all faults, and the judgement of it and of the audit files."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import coterie
from coterie.__main__ import main
from coterie._member import audit, restoring
from machines import PATIENCE, Group


@contextlib.contextmanager
def archived(group: Group) -> Iterator[None]:
    """Archive the cluster. At the end, the archive must have its keys, and the audit files each of its revisions."""
    place, files = group.folder / "archive", [group.folder / f"{each.name}.audit" for each in group.members]
    command = [sys.executable, "-m", "coterie", "archive", group.url, str(place), *group.trust()]
    with (
        (group.folder / "archive.errors").open("wb") as errors,
        subprocess.Popen(command, stderr=errors) as process,
    ):
        try:
            _await((place / "identity").exists)
            yield
            with group.connect() as client:
                last = client.kv.put("last", "1")
                kept = _own_keys(client, last)
            assert process.poll() is None, (group.folder / "archive.errors").read_text()
            _await(lambda: json.loads((place / "identity").read_text())["revision"] >= last)
        finally:
            process.kill()
    assert restoring.verify(str(place))[0] == []
    folder = group.folder / "restored"
    assert main(["restore", str(place), "--at", str(last), "--data-dir", str(folder), "--name", "new"]) == 0
    with coterie.Member("new", listen="127.0.0.1:0", data_dir=folder) as member:
        assert _own_keys(member, None) == kept
    # Members write their last lines a moment later.
    _await(lambda: not audit.verify(list(map(str, files))).problems)
    revisions, users = set(), set()
    for file in files:
        with file.open("rb") as lines:
            for line in (
                json.loads(text) for text in lines if b"missing_lines" not in text and text.endswith(b"\n")
            ):
                assert "refused" not in line, line
                revisions.add(line["revision"])
                users.add(line.get("user"))
    assert revisions >= set(range(2, last + 1))
    assert "worker" in users


def _own_keys(client: coterie.client.Client, revision: int | None) -> dict[bytes, bytes]:
    entries = client.kv.range(revision=revision)
    return {entry.key: entry.value for entry in entries if not entry.key.startswith(b"coterie/")}


def _await(holds: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.1)
