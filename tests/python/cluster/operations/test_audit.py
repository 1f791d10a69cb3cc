"""The audit trail: all members write the same lines, and nothing that happens to a file goes unnoticed."""

from __future__ import annotations

import gzip
import hashlib
import itertools
import json
import time
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import _coterie
from coterie.__main__ import main
from coterie._cluster.operations.audit import verify
from support.cluster.log_entries import put_each
from support.waiting import TIMEOUT, eventually


def lines_of(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_bytes().split(b"\n")[:-1]]


def await_key(key: str, *files: Path) -> None:
    eventually(lambda: all(file.exists() and f'"put":["{key}"]' in file.read_text() for file in files))


def member(directory: Path, name: str = "a") -> coterie.Member:
    return coterie.Member(name, listen="127.0.0.1:0", data_dir=directory / name, audit=directory / "audit")


@pytest.mark.slow
def test_all_members_record_each_change_and_refusal_with_its_user(tmp_path: Path) -> None:
    with coterie.Cluster(3, audit=tmp_path) as cluster, cluster.connect(timeout=TIMEOUT) as admin:
        admin.roles.grant("ann", write="ann/", lock="")
        admin.roles.enable()
        secret = _coterie.named_secret("ann", "coterie", cluster.secret).encode()
        with coterie.connect(cluster.url, secret=secret, timeout=TIMEOUT) as ann:
            ann.kv.transaction().put("ann/b", "secret").put(b'ann/"\n\xff', "secret").commit()
            with ann.lock("door"):
                ann.kv.delete("ann/b")
                ann.kv.delete("ann/none")
            with pytest.raises(coterie.AuthError):
                ann.kv["bob"] = "secret"
        cluster.member(1).kv["end"] = "secret"
        files = sorted(tmp_path.iterdir())
        await_key("end", *files)
    [text] = {file.read_bytes() for file in files}
    assert len(files) == 3
    assert b"secret" not in text
    hashes = ["0" * 64, *(hashlib.sha256(line).hexdigest() for line in text.splitlines())]
    lines = lines_of(files[0])
    for number, line in enumerate(lines, 1):
        assert (line.pop("line"), line.pop("previous")) == (number, hashes[number - 1])
        assert abs(datetime.fromisoformat(line.pop("time")).timestamp() - time.time()) < 600
    assert lines[2:] == [
        {"revision": 4, "user": "ann", "put": ['ann/"\n\udcff', "ann/b"]},
        {"revision": 5, "user": "ann", "acquire": ["door"]},
        {"revision": 6, "user": "ann", "delete": ["ann/b"]},
        {"revision": 7, "user": "ann", "release": ["door"]},
        {"revision": 7, "user": "ann", "refused": "write", "key": "bob"},
        {"revision": 8, "user": "n1", "put": ["end"]},
    ]
    assert lines[1]["roles"][0].startswith("on\n")
    assert main(["audit", "verify", *map(str, files)]) == 0


@pytest.mark.slow
def test_a_member_that_catches_up_by_a_snapshot_records_the_missing_lines(tmp_path: Path) -> None:
    files = [tmp_path / f"n{number}.jsonl" for number in range(3)]
    with (
        coterie.Cluster(3, audit=tmp_path, snapshot_entries=100) as cluster,
        cluster.connect(timeout=TIMEOUT) as client,
    ):
        client.kv["first"] = "1"
        await_key("first", *files)
        cluster.kill(0)
        for _ in range(12):
            put_each(client, (f"key {number}" for number in range(1000)))
        cluster.restart(0)
        eventually(lambda: "missing_lines" in files[0].read_text())
        # It applies entries again whose lines it has written.
        cluster.kill(1)
        cluster.restart(1)
        last = client.kv.put("last", "1")
        await_key("last", *files)
    gap = lines_of(files[0])[1]
    assert (gap["missing_lines"], gap["missing_revisions"]) == ([2, gap["line"]], [3, gap["revision"]])
    assert [line["revision"] for line in lines_of(files[2])] == list(range(2, last + 1))
    together, alone = verify(list(map(str, files))), verify([str(files[0])])
    assert together.problems == alone.problems == []
    assert f"no file has the lines 2 to {gap['line']} of the trail" in alone.notes
    assert not any("no file has" in note for note in together.notes)


@pytest.mark.slow
def test_a_file_goes_on_after_a_torn_line_and_after_it_was_moved_away(tmp_path: Path) -> None:
    file, moved = tmp_path / "audit", tmp_path / "audit.1"
    with member(tmp_path) as first:
        first.kv.put_many({f"key {number}": "x" for number in range(50)})
    whole = file.read_bytes()
    file.write_bytes(whole[: len(whole) // 2])
    with member(tmp_path) as again:
        again.kv["before"] = "1"
        await_key("before", file)
        assert file.read_bytes().startswith(whole)
        file.rename(moved)
        again.kv["after"] = "1"
    assert [line["line"] for line in lines_of(file)] == [51, 52]
    # Also if the member starts again before it notices.
    file.rename(tmp_path / "audit.2")
    with member(tmp_path) as again:
        again.kv["last"] = "1"
    assert [line["line"] for line in lines_of(file)] == [52, 53]
    moved.write_bytes(gzip.compress(moved.read_bytes()))
    assert verify([str(moved), str(tmp_path / "audit.2"), str(file)]).problems == []


def test_keys_that_vanish_with_their_lease_are_in_the_trail(tmp_path: Path) -> None:
    with member(tmp_path) as own:
        client = coterie.connect(own.url)
        lease = client.lease()
        lease.put("vanishes", "1")
        client.close()
        eventually(lambda: '"delete":["vanishes"]' in (tmp_path / "audit").read_text())


def test_a_member_writes_into_no_file_that_is_not_its_own(tmp_path: Path) -> None:
    file = tmp_path / "audit"
    with member(tmp_path) as first:
        first.kv.put_many({"x": "1", "y": "1"})
        with pytest.raises(coterie.ConfigError, match="each needs a file of its own"):
            member(tmp_path, "b")
    before = file.read_bytes()
    with member(tmp_path, "of another cluster") as other:
        other.kv["x"] = "1"
        eventually(other._member.has_ended)
        assert "move it away" in str(other._member.failure())
    assert file.read_bytes() == before
    for text in (b"notes", b"notes\n"):
        file.write_bytes(text)
        with pytest.raises(coterie.ConfigError, match="move it away"):
            member(tmp_path)
        assert file.read_bytes() == text


@pytest.mark.slow
def test_every_change_of_a_file_is_found(tmp_path: Path) -> None:
    file, changed = tmp_path / "audit", tmp_path / "changed"
    with member(tmp_path) as own:
        for number in range(4):
            own.kv[str(number)] = "x"
    text = file.read_bytes()
    lines = text.splitlines(keepends=True)

    def is_found(content: bytes, *others: Path) -> bool:
        changed.write_bytes(content)
        return bool(verify([str(changed), *map(str, others)]).problems)

    assert not is_found(text, file)
    for at in range(len(text)):
        flipped = text[:at] + bytes([text[at] ^ 1 << at % 8]) + text[at + 1 :]
        assert is_found(flipped, *[file] * (at >= len(text) - len(lines[-1]))), at
        assert is_found(text[:at], file), at
    # All other choices and orders of lines, except for a cut end.
    for count in range(1, 6):
        for chosen in itertools.product(lines, repeat=count):
            assert is_found(b"".join(chosen)) != text.startswith(b"".join(chosen))
    # A forged chain is intact by itself, and a gap may hide lines, but the other members know better.
    forged = lines[0].replace(b'["0"]', b'["9"]')
    gap = '{"line":1,"revision":2,"missing_lines":[1, 1],"missing_revisions":[1, 2],"hash":"%s"}\n'
    digests = [hashlib.sha256(line[:-1]).hexdigest() for line in (lines[0], forged)]
    assert not is_found((gap % digests[0]).encode() + b"".join(lines[1:]), file)
    file.write_bytes(lines[0])
    for content in (forged, (gap % digests[1]).encode()):
        assert not is_found(content)
        assert is_found(content, file)
