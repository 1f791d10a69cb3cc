"""Finds and runs the programs in the manual."""

from __future__ import annotations

import re
from pathlib import Path

from support.programs import run_python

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
