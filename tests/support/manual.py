"""Finds and runs the programs in the manual."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import coterie
from support.programs import run_python

ROOT = Path(__file__).parents[2]
PAGES = ["README.md", *sorted(f"docs/{page.name}" for page in ROOT.glob("docs/*.md"))]
FENCE = re.compile(r"^ *```(?P<language>[^\n]*)\n(?P<text>.*?)^ *```$", flags=re.MULTILINE | re.DOTALL)
BLOCK = re.compile(r"^```python\n(.*?)^```$(?:\n\n```text\n(.*?)^```$)?", flags=re.MULTILINE | re.DOTALL)


def blocks(root: Path) -> list[tuple[str, str, str]]:
    """Return the location and code of each Python block, and the output that a text block right below it shows."""
    examples = []
    for page in [root / "README.md", root / "CONTRIBUTING.md", *sorted(root.glob("docs/*.md"))]:
        text = page.read_text(encoding="utf-8")
        for match in BLOCK.finditer(text):
            lines_above = text.count("\n", 0, match.start())
            location = f"{page.relative_to(root).as_posix()}:{lines_above + 1}"
            # The blank lines make a traceback name the right line of the page.
            examples.append((location, "\n" * lines_above + match[1], match[2] or ""))
    return examples


def is_shown(printed: str, shown: str) -> bool:
    """Whether a page shows what a program has printed. On the page, `…` stands for any text within one line."""
    return re.fullmatch(".*".join(map(re.escape, shown.split("…"))), printed) is not None


def run_block(code: str, output: str, directory: Path) -> None:
    """Run a program from a file. It must print the output, and give no warning."""
    (directory / "example.py").write_text(code, encoding="utf-8")
    warnings = ["-Werror:::__main__", "-Werror::ResourceWarning"]
    # Some output has arrows and lines, which the default encoding of a pipe on Windows lacks.
    done = run_python(
        *warnings, "example.py", cwd=directory, env={"PYTHONIOENCODING": "utf-8"}, encoding="utf-8"
    )
    assert done.returncode == 0, done.stderr
    # An exception in a thread, a worker or a finalizer does not change the exit code.
    assert not re.search(r"Traceback|Exception ignored", done.stderr), done.stderr
    assert is_shown(done.stdout, output), f"the page shows:\n{output}\nThe program prints:\n{done.stdout}"


def fences(page: str) -> list[tuple[str, str]]:
    """Return the language and the text of each block of a page, such as `docs/pool.md`."""
    text = (ROOT / page).read_text(encoding="utf-8")
    return [(match["language"], textwrap.dedent(match["text"])) for match in FENCE.finditer(text)]


def read_block(page: str, containing: str, changes: Mapping[str, object] | None = None) -> str:
    """Return the only block of a page that contains a text, with the `changes` of `replace_all`."""
    found = [text for _, text in fences(page) if containing in text]
    assert len(found) == 1, f"{len(found)} blocks of {page} contain {containing!r}"
    return replace_all(found[0], changes) if changes else found[0]


def replace_all(text: str, changes: Mapping[str, object]) -> str:
    """Replace each key by its value. All must occur, so that no test uses an address that the manual has changed."""
    assert not [old for old in changes if old not in text], text
    return re.sub("|".join(map(re.escape, changes)), lambda match: str(changes[match[0]]), text)


def run_fragment(code: str, **names: Any) -> dict[str, Any]:
    """Run code in this process with `coterie` and the given names, and return its globals."""
    names = {"__name__": "fragment", "coterie": coterie, **names}
    exec(code, names)
    return names
