#!/usr/bin/env python3
"""Compare the table of backends in docs/backends.md with tests/servers/promises.toml; --write updates it."""

import sys
import tomllib
from pathlib import Path

PAGE = Path("docs/backends.md")
PROMISES = Path("tests/servers/promises.toml")
HEAD = "| | members |"


def table() -> str:
    """Return the table that the page must contain."""
    backends = tomllib.loads(PROMISES.read_text(encoding="utf-8"))
    rows = [["", *backends], ["---"] * (len(backends) + 1)]
    rows += [[row, *(backend[row] for backend in backends.values())] for row in backends["members"]]
    return "".join(f"| {' | '.join(row)} |\n".replace("|  |", "| |") for row in rows)


def main() -> int:
    text = PAGE.read_text(encoding="utf-8")
    start = text.index(HEAD)
    end = text.index("\n\n", start) + 1
    if text[start:end] == table():
        return 0
    if "--write" not in sys.argv:
        print(f"{PAGE} and {PROMISES} differ: python scripts/promises.py --write")
        return 1
    PAGE.write_text(text[:start] + table() + text[end:], encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
