"""A ledger for teaching: a chain of blocks on which nodes agree although some of them lie."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from html import escape
from os import PathLike
from pathlib import Path
from typing import Any, Literal

from coterie._coterie import TextbookLedger, TextbookLedgerKeys, textbook_trace
from coterie.exceptions import (
    ConfigError,
    InvariantViolated,
    RequestError,
    StorageError,
    UnavailableError,
    UnknownOutcomeError,
)
from coterie.sim import Diagram, Player
from coterie.sim._trace import trace_of
from coterie.textbook._group import Group, Uncopyable, index_of
from coterie.textbook._narrators import LedgerNarrator
from coterie.textbook._playing import replay, replayable

__all__ = ["Ledger", "LedgerBlock", "LedgerProof", "picture", "verify_ledger"]

# A block from Rust: (height, hash, (parent's height, parent's hash), numbered entries, signatures by member).
_Row = tuple[int, str, tuple[int, str], list[tuple[int, str]], list[tuple[int, str]]]


@dataclass(frozen=True)
class LedgerBlock:
    """A final block of a :class:`Ledger`.

    Attributes
    ----------
    height : int
        The round in which the nodes agreed on the block. A round in which no block arrived in time leaves a gap.
    hash : str
        The SHA-256 hash of the block's height, its `parent`, and the Merkle root of its entries.
    parent : str
        The hash of the block before. For the first block, a hash of the nodes' names and public keys.
    entries : tuple of str
        The entries.
    signatures : dict
        The signatures of the nodes that voted for the block. Different nodes may hold different signatures for the same
        block.

    Examples
    --------
    >>> from coterie import textbook
    >>> ledger = textbook.Ledger(["a", "b", "c", "d"])
    >>> height = ledger.append("Ann pays Bob 5")
    >>> block = ledger.blocks[0]
    >>> block.entries, len(block.signatures)
    (('Ann pays Bob 5',), 3)
    """

    height: int
    hash: str
    parent: str
    entries: tuple[str, ...]
    signatures: Mapping[str, str] = field(repr=False, compare=False)


@dataclass(frozen=True)
class LedgerProof:
    """A proof that an entry is in a ledger, made by :meth:`Ledger.proof` and checked by :meth:`Ledger.verify`.

    Attributes
    ----------
    entry : str
        The entry.
    height : int
        The height of its block.
    data : bytes
        The hashes that link the entry to its block, and the signatures of two thirds of the nodes. The size of this
        data does not grow with the number of earlier blocks.

    Examples
    --------
    >>> from dataclasses import replace
    >>> from coterie import textbook
    >>> ledger = textbook.Ledger(["a", "b", "c", "d"])
    >>> height = ledger.append("Ann pays Bob 5")
    >>> ledger.verify(replace(ledger.proof("Ann pays Bob 5"), entry="Ann pays Bob 500"))
    False
    """

    entry: str
    height: int
    data: bytes = field(repr=False)


class Ledger(Group, Uncopyable):
    """Nodes that agree on a chain of blocks although fewer than a third of them lie (Simplex, 2023).

    The nodes take turns to propose a block. Each block contains the hash of the block before, so a changed entry
    changes all later hashes. A block is final when two thirds of the nodes have voted for it twice. All this happens in
    simulated time, inside the calling process.

    Parameters
    ----------
    nodes : iterable
        The members: your own objects, or just names. ``str`` gives them their names, which must differ.
    seed : int, default 0
        The seed of the network's delays and of the nodes' keys. The keys are only for teaching: anyone who knows the
        seed can compute them.

    Raises
    ------
    ConfigError
        `nodes` is empty, or two nodes have the same name.

    Notes
    -----
    The nodes agree on which entries were written, not on whether the entries are true. A liar can write entries of its
    own, as any node can.

    Examples
    --------
    >>> from coterie import textbook
    >>> ledger = textbook.Ledger(["a", "b", "c", "d"])
    >>> ledger.lie("d")
    >>> for entry in ["Ann pays Bob 5", "Bob pays Cid 2"]:
    ...     height = ledger.append(entry)
    >>> [entry for block in ledger.blocks for entry in block.entries]
    ['Ann pays Bob 5', 'Bob pays Cid 2']
    >>> ledger.verify(ledger.proof("Bob pays Cid 2"))
    True
    """

    _members: TextbookLedger

    def __init__(self, nodes: Iterable[object], *, seed: int = 0) -> None:
        if not isinstance(nodes, Iterable):
            raise ConfigError(f"nodes is {nodes!r}; it must be a list of names or of your own objects")
        if not (isinstance(seed, int) and 0 <= seed < 1 << 64):
            raise ConfigError(f"seed is {seed!r}; it must be a whole number from 0 to 2**64 - 1")
        super().__init__(nodes)
        self._names = [str(node) for node in self._lineup]
        if len(set(self._names)) < len(self._names):
            raise ConfigError(f"two nodes have the same name: {', '.join(self._names)}")
        self._members = replayable(TextbookLedger, self._names, seed)
        self._liars: set[int] = set()
        self._count = 0

    def append(self, entry: str) -> int:
        """Write an entry, and wait until its block is final.

        Equal entries are written as often as they are appended.

        Parameters
        ----------
        entry : str
            Any text.

        Returns
        -------
        int
            The height of the block.

        Raises
        ------
        InvariantViolated
            Honest nodes have different final blocks: at least a third of the nodes lie.
        UnknownOutcomeError
            Fewer than two thirds of the nodes are running and honest. The entry is written later, once enough nodes are
            running and honest.
        """
        index = self._honest()[0]
        # A sequence number distinguishes equal entries.
        self._count += 1
        height = self._members.append(index + 1, self._count, entry)
        # For speed, compare the whole chains only if their last blocks differ.
        if len({self._members.last(index + 1) for index in self._honest()}) > 1:
            _ = self.blocks  # fails if the chains conflict, but not if some nodes only lag behind
        if height is None:
            raise UnknownOutcomeError(
                f"{entry!r} is not final, because too few nodes run and are honest; restart those that have "
                "crashed, and it will be written"
            )
        return height

    @property
    def blocks(self) -> list[LedgerBlock]:
        """The final blocks, in order.

        Raises
        ------
        InvariantViolated
            Honest nodes have different final blocks: at least a third of the nodes lie. :meth:`blocks_of` returns the
            blocks of each node.
        UnavailableError
            No honest node is running.
        """
        chains = [(self._names[index], self._chain(index)) for index in self._honest()]
        longest, most = max(chains, key=lambda chain: len(chain[1]))
        for name, chain in chains:
            # A shorter chain is not a conflict, as long as it is a prefix of the longest chain.
            for one, other in zip(chain, most, strict=False):
                if one != other:
                    raise InvariantViolated(
                        f"{longest} and {name} are honest and have different final blocks at height {one.height}: "
                        f"{other.hash[:8]} and {one.hash[:8]}. At least a third of the nodes lie",
                        invariant="one chain",
                    )
        return most

    def blocks_of(self, node: object) -> list[LedgerBlock]:
        """Return the final blocks that one honest node has.

        Parameters
        ----------
        node : object
            One of :attr:`nodes`.

        Raises
        ------
        RequestError
            The node lies or is down.
        UnknownNodeError
            `node` is not in :attr:`nodes`.

        Examples
        --------
        >>> from coterie import textbook
        >>> textbook.Ledger(["a", "b", "c", "d"]).blocks_of("b")
        []
        """
        index = index_of(node, self._lineup)
        lies = index in self._liars
        if lies or index not in self._running():
            reason = "lies, so it has no one ledger; ask" if lies else "is down; restart it, or ask"
            raise RequestError(f"{self._names[index]} {reason} another node")
        return self._chain(index)

    def proof(self, entry: str) -> LedgerProof:
        """Return a proof that an entry is in the ledger.

        Parameters
        ----------
        entry : str
            The text of the entry. If it was written several times, the proof is for the first one.

        Raises
        ------
        RequestError
            There is no such entry in a final block.
        """
        for index in self._honest():
            rows, _ = self._rows(index)
            for height, _, _, entries, _ in rows:
                for number, text in entries:
                    if text == entry and (data := self._members.proof(index + 1, number, text)) is not None:
                        return LedgerProof(entry, height, bytes(data))
        raise RequestError(f"{entry!r} is not in a final block")

    def verify(self, proof: LedgerProof) -> bool:
        """Return whether a proof holds. This needs the nodes' public keys, and none of the blocks.

        Ledgers with the same nodes and the same `seed` have the same keys, so each accepts the proofs of the other.

        Parameters
        ----------
        proof : LedgerProof
            A result of :meth:`proof`.

        Raises
        ------
        ConfigError
            `proof` is not a :class:`LedgerProof`.
        """
        if not isinstance(proof, LedgerProof):
            raise ConfigError(f"proof is {proof!r}; it must be a result of Ledger.proof")
        return self._members.proven(proof.data) == (proof.height, proof.entry)

    def lie(self, node: object) -> None:
        """Let a node lie from now on.

        The node proposes one block to half of the other nodes and a different block to the rest, and votes for both.
        Liars do not cooperate, so a ledger often survives more liars than the protocol guarantees.

        Parameters
        ----------
        node : object
            One of :attr:`nodes`.

        Raises
        ------
        UnknownNodeError
            `node` is not in :attr:`nodes`.
        """
        index = index_of(node, self._lineup)
        self._liars.add(index)
        self._members.lie(index + 1)
        # The simulation restarts a member to turn it into a liar, but a node that was down must stay down.
        if index not in self._running():
            self._members.crash(index + 1)

    def save(self, path: str | PathLike[str]) -> Path:
        """Write the ledger to a text file, which :func:`verify_ledger` reads: a line for each block.

        Parameters
        ----------
        path : path
            The path of the file. An existing file is replaced.

        Returns
        -------
        pathlib.Path
            The path of the file.

        Raises
        ------
        InvariantViolated
            Honest nodes have different final blocks.
        """
        count = len(self.blocks)
        # Take the longest chain, together with the signatures that make its last block final.
        rows, last = next(rows for rows in map(self._rows, self._honest()) if len(rows[0]) == count)
        members = list(zip(self._names, self._members.keys(), strict=True))
        # Without the count, a file whose last lines are cut off would look like a shorter ledger.
        first = [members, count, last]
        lines = [dict(zip(_FIRST, [_checksum(_line(first)), *first], strict=True))]
        lines += [dict(zip(_BLOCK, row, strict=True)) for row in rows]
        path = Path(path)
        path.write_text("".join(f"{_line(line)}\n" for line in lines), encoding="utf-8", newline="\n")
        return path

    def play(self) -> Player:
        """Animate the votes and the blocks so far."""
        return replay(self._members, LedgerNarrator(self._names))

    def _honest(self) -> list[int]:
        honest = [index for index in self._running() if index not in self._liars]
        if not honest:
            raise UnavailableError("no honest node is running")
        return honest

    def _rows(self, index: int) -> tuple[list[_Row], list[tuple[int, str]]]:
        return self._members.blocks(index + 1) or ([], [])

    def _chain(self, index: int) -> list[LedgerBlock]:
        names = dict(enumerate(self._names, 1))
        return [_block(row, names) for row in self._rows(index)[0]]

    def _repr_svg_(self) -> str:
        """Draw the chain of each honest node. Equal blocks have equal colors."""
        chains = {self._names[it]: self._chain(it) for it in self._running() if it not in self._liars}
        heights = sorted({block.height for chain in chains.values() for block in chain})
        # Each block turns the hue by the golden angle, so the rival blocks of one height are far apart.
        blocks = sorted({(block.height, block.hash) for chain in chains.values() for block in chain})
        hues = {digest: round(137.5 * count) % 360 for count, (_, digest) in enumerate(blocks)}
        left = 90
        wide = 150
        high = 64
        size = f'width="{left + wide * len(heights)}" height="{high * len(chains)}"'
        shapes = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">']
        for row, (name, chain) in enumerate(chains.items()):
            shapes.append(f'<text x="4" y="{row * high + 32}" fill="gray">{escape(name[:12])}</text>')
            before = None
            for block in chain:
                x = left + wide * heights.index(block.height)
                y = row * high + 8
                if before is not None:
                    shapes.append(f'<path d="M{x} {y + 24}H{before}" stroke="gray"/>')
                before = x + wide - 20
                contents = [f"{block.height}: {block.hash[:8]}", *block.entries[:2]]
                lines = [text if len(text) < 20 else f"{text[:18]}…" for text in contents]
                texts = "".join(
                    f'<text x="{x + 6}" y="{y + 15 + 14 * at}" fill="black">{escape(text)}</text>'
                    for at, text in enumerate(lines)
                )
                colour = f"hsl({hues[block.hash]},60%,80%)"
                title = escape("\n".join([f"height {block.height}", block.hash, *block.entries]))
                box = f'<rect x="{x}" y="{y}" width="{wide - 20}" height="48" rx="4" fill="{colour}"/>'
                shapes.append(f"<g><title>{title}</title>{box}{texts}</g>")
        return "".join([*shapes, "</svg>"])

    def __repr__(self) -> str:
        return f"Ledger(nodes={len(self._lineup)}, liars={len(self._liars)})"


def verify_ledger(path: str | PathLike[str]) -> list[LedgerBlock]:
    """Read a ledger that :meth:`Ledger.save` wrote, and check every byte of it.

    The file alone cannot show that it comes from nodes that you trust, so check their public keys, which are in the
    first line. An older copy of a ledger is also valid, so compare the hash of the last block with a hash that you
    know.

    Parameters
    ----------
    path : path
        The path of the file.

    Returns
    -------
    list of LedgerBlock
        The blocks.

    Raises
    ------
    StorageError
        Bytes were changed, are missing, or are in another order. The message names the first wrong block, counted from
        1, and ``offset`` is the position of its line.

    Examples
    --------
    >>> import tempfile
    >>> from pathlib import Path
    >>> from coterie import StorageError, textbook
    >>> ledger = textbook.Ledger(["a", "b", "c", "d"])
    >>> for entry in ["Ann pays Bob 5", "Bob pays Cid 2"]:
    ...     height = ledger.append(entry)
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     path = ledger.save(Path(directory) / "ledger")
    ...     assert textbook.verify_ledger(path) == ledger.blocks
    ...     _ = path.write_text(path.read_text().replace("pays Cid 2", "pays Cid 9"))
    ...     try:
    ...         textbook.verify_ledger(path)
    ...     except StorageError as error:
    ...         print(str(error).removeprefix(f"{path}: "))
    block 2 was changed: its members have not signed it like this
    """
    path = Path(path)
    lines = path.read_bytes().splitlines(keepends=True)

    def damaged(at: int, problem: str) -> StorageError:
        where = f"block {at}" if at else "the first line"
        return StorageError(f"{path}: {where} {problem}", path=str(path), offset=sum(map(len, lines[:at])))

    try:
        checksum, *first = _read(lines[0], _FIRST)
        members, count, last = first
        keys = TextbookLedgerKeys(members)
        names = dict(enumerate((name for name, _ in members), 1))
    except (ValueError, TypeError, IndexError):
        raise damaged(0, "was changed, or Ledger.save has not written this file") from None
    if checksum != _checksum(_line(first)):
        raise damaged(0, "was changed")
    before = None
    blocks = []
    for at, line in enumerate(lines[1:], 1):
        if at > count:
            raise damaged(at, f"was added: there were {count}")
        try:
            row = _read(line, _BLOCK)
            problem = keys.fault(before, row)
        except (ValueError, TypeError, OverflowError):
            raise damaged(at, "was changed") from None
        if problem is not None:
            raise damaged(at, problem)
        before = row[:2]
        blocks.append(_block(row, names))
    if len(blocks) != count:
        raise damaged(len(blocks) + 1, f"is missing: there were {count}")
    # Each block contains the hash of the previous block, so if the last block is final, all blocks are final.
    if before is not None and not keys.is_final(before[0], before[1], last):
        raise damaged(count, "is not final: the signatures in the first line do not belong to it")
    return blocks


def picture(
    protocol: Literal["commit", "paxos", "ledger"], *, nodes: int | None = None, seed: int = 0
) -> Diagram:
    """Run a protocol once, without faults, and draw its messages. Each message takes a millisecond.

    Parameters
    ----------
    protocol : {"commit", "paxos", "ledger"}
        Two-phase commit, Paxos, or the protocol of :class:`Ledger`. The first node begins.
    nodes : int, optional
        The number of nodes, up to 20; by default 3, and 4 for a ledger.
    seed : int, default 0
        The seed of the run.

    Returns
    -------
    coterie.sim.Diagram
        The diagram. A notebook displays it, ``print`` shows it in a terminal, and ``save`` writes it to a file.

    Raises
    ------
    ConfigError
        There is no such protocol, or `nodes` is not from 2 to 20.

    Examples
    --------
    >>> from coterie import textbook
    >>> diagram = textbook.picture("paxos")
    >>> "Prepare" in diagram.text() and "Accept" in diagram.text()
    True
    """
    nodes = (4 if protocol == "ledger" else 3) if nodes is None else nodes
    if not 2 <= nodes <= 20:
        raise ConfigError(f"nodes is {nodes}; it must be from 2 to 20")
    trace = textbook_trace(protocol, nodes, seed)
    if trace is None:
        raise ConfigError(f'protocol is {protocol!r}; it must be "commit", "paxos" or "ledger"')
    requests = [row for row in trace if row.verb == "request"]
    deliveries = [row for row in trace if row.verb == "receive" and row.node != row.peer]
    return trace_of([*requests, *deliveries]).plot()


# The fields of the first line of a saved ledger, and of the lines for its blocks.
_FIRST = ("sha256", "members", "blocks", "signatures")
_BLOCK = ("height", "hash", "parent", "entries", "signatures")


def _line(value: object) -> str:
    """Write a value as JSON in a canonical form, so that any changed byte can be detected."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _checksum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _read(line: bytes, fields: tuple[str, ...]) -> Any:
    """Return the values in a line, which must have exactly these fields and the exact format of `_line`."""
    try:
        row = json.loads(line)
    except RecursionError:
        row = None
    if not isinstance(row, dict) or tuple(row) != fields or f"{_line(row)}\n".encode() != line:
        raise ValueError(line)
    return _tuples(list(row.values()))


def _tuples(value: object) -> object:
    if isinstance(value, list):
        return tuple(map(_tuples, value))
    if type(value) not in (int, str):  # `isinstance` would accept True as the int 1
        raise TypeError(value)
    return value


def _block(row: _Row, names: Mapping[int, str]) -> LedgerBlock:
    height, name, (_, parent), entries, signatures = row
    signed = {names[member]: signature for member, signature in signatures}
    return LedgerBlock(height, name, parent, tuple(text for _, text in entries), signed)
