"""The ledger of `coterie.textbook`: nodes agree while fewer than a third lie, and a saved ledger shows every change."""

from __future__ import annotations

import colorsys
import hashlib
import struct
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random
from xml.etree import ElementTree as ET

import pytest

import coterie
from coterie import textbook
from coterie.textbook import Ledger
from support.colors import least_distance

DOCS = Path(__file__).parents[3] / "docs"


def written(names: str = "abcd", entries: int = 3) -> Ledger:
    ledger = Ledger(names)
    for number in range(entries):
        ledger.append(f"entry {number}")
    return ledger


@pytest.mark.slow
@pytest.mark.parametrize(("members", "liars"), [(4, 1), (5, 1), (7, 2)])
def test_honest_nodes_agree_while_fewer_than_a_third_lie(members: int, liars: int) -> None:
    for seed in range(5):
        ledger = Ledger(range(members), seed=seed)
        for node in Random(seed).sample(range(members), liars):
            ledger.lie(node)
        entries = [f"entry {number}" for number in range(6)]
        heights = [ledger.append(entry) for entry in entries]
        assert heights == sorted(heights)
        assert [entry for block in ledger.blocks for entry in block.entries] == entries


def test_three_nodes_disagree_when_one_lies() -> None:
    ledger = Ledger(["Cid", "Ann", "Bob"])
    ledger.lie("Cid")
    with pytest.raises(coterie.InvariantViolated, match="At least a third of the nodes lie") as failure:
        list(map(ledger.append, map(str, range(20))))
    assert failure.value.invariant == "one chain"
    ann, bob = ledger.blocks_of("Ann"), ledger.blocks_of("Bob")
    assert any(one != other for one, other in zip(ann, bob, strict=False))
    assert "Ann" in ledger._repr_svg_()
    boxes = ET.fromstring(ledger._repr_svg_()).findall(".//{*}rect")
    height = max(
        int(box.attrib["x"]) for box in boxes if sum(it.get("x") == box.get("x") for it in boxes) > 1
    )
    hues = [int(box.attrib["fill"][4:].split(",")[0]) for box in boxes if box.get("x") == str(height)]
    assert least_distance(colorsys.hls_to_rgb(hue / 360, 0.8, 0.6) for hue in hues) > 0.08


def test_too_few_nodes_write_nothing_until_enough_run_again() -> None:
    ledger = written()
    ledger.crash("a")
    ledger.append("with three of four")
    ledger.crash("b")
    with pytest.raises(coterie.UnknownOutcomeError, match="restart those that have crashed"):
        ledger.append("with two of four")
    ledger.restart("b")
    ledger.append("again")
    entries = [entry for block in ledger.blocks for entry in block.entries]
    assert entries[-3:] == ["with three of four", "with two of four", "again"]


def test_invalid_calls_are_refused_with_the_reason() -> None:
    ledger = Ledger(["a", "b"])
    ledger.lie("b")
    with pytest.raises(coterie.RequestError, match="b lies, so it has no one ledger; ask another node"):
        ledger.blocks_of("b")
    with pytest.raises(coterie.RequestError, match="'x' is not in a final block"):
        ledger.proof("x")
    with pytest.raises(coterie.UnknownNodeError):
        ledger.crash("c")
    ledger.crash("a")
    with pytest.raises(coterie.UnavailableError, match="no honest node"):
        ledger.append("x")
    with pytest.raises(coterie.ConfigError, match="same name"):
        Ledger(["a", "a"])
    with pytest.raises(coterie.ConfigError, match="at least one"):
        Ledger([])
    with pytest.raises(coterie.ConfigError, match="protocol is 'raft'"):
        textbook.picture("raft")  # type: ignore[arg-type]
    with pytest.raises(coterie.ConfigError, match="from 2 to 20"):
        textbook.picture("paxos", nodes=1)


def digest(*parts: bytes) -> bytes:
    return hashlib.sha256(b"".join(parts)).digest()


def lengthy(text: bytes) -> bytes:
    return struct.pack("<I", len(text)) + text


def merkle(leaves: list[bytes]) -> bytes:
    """The root of RFC 6962, section 2.1, level by level instead of from the top."""
    while len(leaves) > 1:
        pairs = [leaves[at : at + 2] for at in range(0, len(leaves), 2)]
        leaves = [digest(b"\x01", *pair) if len(pair) == 2 else pair[0] for pair in pairs]
    return leaves[0] if leaves else digest()


def test_the_hash_of_a_block_covers_its_height_its_parent_and_its_entries() -> None:
    ledger = written(entries=4)
    before, number = 0, 0
    for block in ledger.blocks:
        leaves = []
        for entry in block.entries:
            number += 1
            leaves.append(digest(b"\x00", struct.pack("<Q", number), lengthy(entry.encode())))
        parent = struct.pack("<Q", before) + lengthy(bytes.fromhex(block.parent))
        header = struct.pack("<Q", block.height) + parent + lengthy(merkle(leaves))
        assert block.hash == digest(header).hex()
        before = block.height
    assert all(after.parent == block.hash for block, after in pairwise(ledger.blocks))


def test_a_proof_holds_for_its_entry_alone_and_in_its_ledger_alone() -> None:
    ledger, other = written(), Ledger("abcd", seed=1)
    proofs = [ledger.proof(f"entry {number}") for number in range(3)]
    assert all(map(ledger.verify, proofs))
    assert not any(map(other.verify, proofs)), "its nodes have other keys"
    proof = proofs[0]
    assert not ledger.verify(replace(proof, entry="entry 1"))
    assert not ledger.verify(replace(proof, height=proof.height + 1))
    for at in range(len(proof.data)):
        changed = proof.data[:at] + bytes([proof.data[at] ^ 1]) + proof.data[at + 1 :]
        assert not ledger.verify(replace(proof, data=changed)), at


@pytest.mark.slow
def test_every_changed_byte_of_a_saved_ledger_is_found_in_its_block(tmp_path: Path) -> None:
    path = written().save(tmp_path / "ledger")
    assert textbook.verify_ledger(path) == written().blocks, "the same seed gives the same ledger"
    whole = path.read_bytes()
    offsets = [0]
    for line in whole.splitlines(keepends=True):
        offsets.append(offsets[-1] + len(line))
    random = Random(0)
    for at in random.sample(range(len(whole)), 400):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ (1 << random.randrange(7))]) + whole[at + 1 :])
        line = max(number for number, start in enumerate(offsets) if start <= at)
        name = f"block {line} " if line else "the first line "
        with pytest.raises(coterie.StorageError, match=name) as error:
            textbook.verify_ledger(path)
        assert (error.value.path, error.value.offset) == (str(path), offsets[line])
    for at in random.sample(range(len(whole)), 100):
        path.write_bytes(whole[:at] + whole[at + 1 :])
        with pytest.raises(coterie.StorageError):
            textbook.verify_ledger(path)


def test_missing_repeated_and_reordered_blocks_are_found(tmp_path: Path) -> None:
    path = written().save(tmp_path / "ledger")
    first, *blocks = path.read_bytes().splitlines(keepends=True)
    one, two, three = blocks
    for lines, message in [
        ([one, three], "block 2 does not follow"),
        ([two, one, three], "block 1 does not follow"),
        ([one, one, two, three], "block 2 does not follow"),
        ([one, two], "block 3 is missing: there were 3"),
        ([], "block 1 is missing"),
        ([one, two, three, b"\n"], "block 4 was added: there were 3"),
    ]:
        path.write_bytes(b"".join([first, *lines]))
        with pytest.raises(coterie.StorageError, match=message):
            textbook.verify_ledger(path)
    path.write_bytes(b"")
    with pytest.raises(coterie.StorageError, match="the first line"):
        textbook.verify_ledger(path)
    other = Ledger("abcd", seed=1)
    other.append("entry 0")
    theirs = other.save(tmp_path / "other").read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join([first, theirs[1], two, three]))
    with pytest.raises(coterie.StorageError, match="block 1 was changed"):
        textbook.verify_ledger(path)


def test_a_ledger_without_blocks_can_be_saved(tmp_path: Path) -> None:
    assert textbook.verify_ledger(Ledger("abcd").save(tmp_path / "ledger")) == []


def test_the_drawing_shows_each_block_of_each_honest_node() -> None:
    ledger = Ledger(["a", "b", "c", "<d>"])
    ledger.append("a & b")
    root = ET.fromstring(ledger._repr_svg_())
    titles = [title.text or "" for title in root.iter("{http://www.w3.org/2000/svg}title")]
    assert len(titles) == 4
    assert all(title.endswith("a & b") for title in titles)


@pytest.mark.parametrize("protocol", ["commit", "paxos", "ledger"])
def test_the_pictures_of_the_manual_match_the_protocols(protocol: str, tmp_path: Path) -> None:
    """To draw them anew: `textbook.picture(protocol).save(f"docs/pictures/{protocol}.svg")`."""
    drawn = textbook.picture(protocol).save(tmp_path / "picture.svg")  # type: ignore[arg-type]
    assert drawn.read_text() == (DOCS / "pictures" / f"{protocol}.svg").read_text()
