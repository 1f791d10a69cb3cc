"""The pool's special behavior on macOS, as far as other systems can test it.

`make test-portable-pool` runs the rest, and all other tests of pools, on the pipes that macOS has.
"""

from __future__ import annotations

import errno
import logging
import pickle
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from coterie._base.system import datagrams
from coterie._pool import relay
from coterie._pool.relay import Relay, _parts, _send, _send_record
from support.programs import read_program, run_python

PROGRAM = read_program(__file__, "pretend_macos.py")


@pytest.mark.slow
def test_workers_are_spawned_and_their_records_arrive(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    done = run_python(program)
    assert done.stderr == ""
    assert done.stdout.splitlines() == [
        "ByContext spawn [0, 1, 4, 9]",
        "[1048576, 1048576, 1048576]",
        "25",
        "['heard of 0', 'heard of 1', 'heard of 2', 'heard of 3', 'heard of 5']",
    ]


class _Keep(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.heard: list[str] = []
        self.gate = threading.Event()
        self.gate.set()

    def emit(self, record: logging.LogRecord) -> None:
        self.gate.wait()
        self.heard.append(record.getMessage())


@pytest.fixture
def keep() -> Iterator[_Keep]:
    keep = _Keep()
    logger = logging.getLogger("datagrams")
    logger.addHandler(keep)
    logger.propagate = False
    yield keep
    keep.gate.set()
    logger.removeHandler(keep)


def record(text: str) -> tuple[str, str, dict[str, Any]]:
    return ("log", "datagrams", {"name": "datagrams", "levelno": logging.WARNING, "msg": text, "args": None})


@pytest.mark.slow
@pytest.mark.parametrize("kind", [pytest.param(socket.SOCK_DGRAM, marks=pytest.mark.unix("tools")), None])
def test_all_records_sent_before_the_end_are_delivered(
    monkeypatch: pytest.MonkeyPatch, keep: _Keep, kind: int | None
) -> None:
    if kind is not None:
        monkeypatch.setattr(datagrams, "_KIND", kind)
    ours = Relay()
    ours.is_used = True
    ours.listen()

    def speak(name: str) -> None:
        for number in range(100):
            _send_record(ours.theirs, record(f"{name}{number:03} {'x' * (1 << (14 if number % 10 else 18))}"))

    speakers = [threading.Thread(target=speak, args=(name,)) for name in "ab"]
    for speaker in speakers:
        speaker.start()
    for speaker in speakers:
        speaker.join()
    ours.stop()
    assert len(keep.heard) == 200
    for name in "ab":
        assert [text[1:4] for text in keep.heard if text[0] == name] == [
            f"{number:03}" for number in range(100)
        ]


def test_a_blocked_handler_does_not_keep_the_pool_from_ending(
    monkeypatch: pytest.MonkeyPatch, keep: _Keep
) -> None:
    monkeypatch.setattr(datagrams, "_KIND", socket.SOCK_DGRAM, raising=False)
    monkeypatch.setattr(relay, "_TIMEOUT", 0.2)
    keep.gate.clear()
    ours = Relay()
    ours.is_used = True
    ours.listen()
    ours.theirs.settimeout(0.05)
    said = next(_parts(pickle.dumps(record("never heard"))))
    sent = 0
    while _send(ours.theirs, said):
        sent += 1  # until there is no room
    assert sent > 1
    began = time.monotonic()
    ours.stop()
    assert time.monotonic() - began < 30
    assert keep.heard == []


class _FullSocket:
    """A datagram socket as on BSD: when there is no room, `send` fails instead of waiting."""

    def __init__(self, refusals: int) -> None:
        self.refusals = refusals

    def send(self, said: bytes) -> int:
        if self.refusals:
            self.refusals -= 1
            raise OSError(errno.ENOBUFS, "No buffer space available")
        return len(said)


def test_a_sender_retries_on_a_full_socket_until_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    assert _send(cast("socket.socket", _FullSocket(5)), b"word")
    monkeypatch.setattr(relay, "_TIMEOUT", 0.05)
    assert not _send(cast("socket.socket", _FullSocket(1_000_000)), b"word")
