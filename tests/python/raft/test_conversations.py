"""``coterie.raft.Node`` replays the conversations in ``tests/data/raft-scenarios`` as written, as the Rust core does."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.cluster import conversation

HERE = Path(__file__).parent
SCRIPTS = sorted((HERE.parents[1] / "data" / "raft-scenarios").glob("*.txt"))


@pytest.mark.slow
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_each_conversation_matches_its_script(path: Path) -> None:
    script = path.read_text(encoding="utf-8")
    said, commands = conversation.replay(script)
    assert commands > 0
    assert said.rstrip().splitlines() == script.rstrip().splitlines()


def test_the_guard_sees_the_scripts() -> None:
    assert len(SCRIPTS) >= 30


@pytest.mark.parametrize(
    "line",
    [
        "fly 1",
        'propose 9 "x"',
        "members 1 2 colour=red",
        "advance soon",
        "members 1\nexpect-leader 1\n----\n",
    ],
)
def test_malformed_lines_and_failed_expectations_are_reported(line: str) -> None:
    with pytest.raises(conversation.Broken, match="line"):
        conversation.replay(line)
