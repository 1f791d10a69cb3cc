"""Check that each relative link in the Markdown files and notebooks works on a code host such as GitHub.

A link to the API reference names a source file and an object, as in ``(../python/coterie/ring/__init__.py#coterie.ring)``.
A code host opens the file, and the built manual opens the object's entry. Write only ``(#coterie.ring)``: --write adds
the file, and corrects it after a move.

The script reads the sources, so Coterie need not be installed.
"""

import argparse
import ast
import functools
import json
import posixpath
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

ROOT = Path(__file__).parents[1]

FENCE = re.compile(r"^ *(?P<ticks>```+).*?^ *(?P=ticks)$", re.DOTALL | re.MULTILINE)
CODE_SPAN = re.compile(r"(?<!`)(?P<ticks>`+)(?!`)(?:(?!\n\n).)+?(?<!`)(?P=ticks)(?!`)", re.DOTALL)
# An inline link or picture, the definition of a reference link, or an HTML attribute.
LINK = re.compile(r"""(?:\]\(|^\[[^\]^]+\]: +|\b(?:href|src)=")(?P<target>[^\s)"]+)""", re.MULTILINE)
EXTERNAL = re.compile(r"[a-z]+:")
API_NAME = re.compile(r"coterie(\.\w+)+")
HEADING = re.compile(r"^#{1,6} +(.+)$", re.MULTILINE)


class Definition(NamedTuple):
    """A module, or the statement in it that defines a name."""

    module: str
    statement: ast.stmt | None = None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true")
    write = parser.parse_args().write
    files = list_files()
    problems = []
    for page in sorted(file for file in files if file.endswith((".md", ".ipynb"))):
        if write and page.endswith(".md"):
            text = read_markdown(page)
            if (completed := complete_links(page, text)) != text:
                (ROOT / page).write_text(completed, encoding="utf-8", newline="\n")
        problems += find_problems(page, read_markdown(page), files)
    if problems:
        sys.exit("\n".join(problems))


def list_files() -> set[str]:
    """Return the files that a code host would have after a commit of everything."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, encoding="utf-8").split("\0")
    return {name for name in names if (ROOT / name).is_file()}


def read_markdown(page: str) -> str:
    text = (ROOT / page).read_text(encoding="utf-8")
    if page.endswith(".md"):
        return text
    cells = json.loads(text)["cells"]
    return "\n\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "markdown")


def find_links(text: str) -> list[re.Match[str]]:
    """Return the relative links outside of code."""
    prose = CODE_SPAN.sub(blank_out, FENCE.sub(blank_out, text))
    return [link for link in LINK.finditer(prose) if not EXTERNAL.match(link["target"])]


def blank_out(code: re.Match[str]) -> str:
    return re.sub(r".", " ", code[0])


def complete_links(page: str, text: str) -> str:
    """Return the text with the right source file in each link to the reference."""

    def complete(target: str) -> str:
        name = target.partition("#")[2]
        return (target_of(name, page) or target) if API_NAME.fullmatch(name) else target

    return replace_targets(text, complete)


def replace_targets(text: str, replace: Callable[[str], str]) -> str:
    for link in reversed(find_links(text)):
        text = text[: link.start("target")] + replace(link["target"]) + text[link.end("target") :]
    return text


def find_problems(page: str, text: str, files: set[str]) -> Iterator[str]:
    for link in find_links(text):
        if problem := check_link(page, link["target"], files):
            line = text.count("\n", 0, link.start()) + 1
            yield f"{page}:{line}: {link['target']}: {problem}"


def check_link(page: str, target: str, files: set[str]) -> str | None:
    """Return what is wrong with a link, or None."""
    path, _, fragment = unquote(target).partition("#")
    if API_NAME.fullmatch(fragment):
        expected = target_of(fragment, page)
        if expected is None:
            return "the sources define no such name"
        return None if target == expected else f"should be {expected}. Type: python scripts/links.py --write"
    file = posixpath.normpath(posixpath.join(posixpath.dirname(page), path)) if path else page
    if file not in files:
        if not any(name.startswith(f"{file}/") for name in files):
            return "the repository has no such file"
        if page.startswith("docs/"):
            return "the built manual cannot link to a directory. Link to a file in it"
    if fragment and not (file.endswith(".md") and fragment in find_anchors(read_markdown(file))):
        return "no such heading in a Markdown file"
    return None


@functools.cache
def find_anchors(text: str) -> set[str]:
    """Return the anchors that GitHub gives the headings. It numbers those that repeat."""
    anchors = set()
    seen: Counter[str] = Counter()
    for heading in HEADING.findall(FENCE.sub("", text)):
        words = re.sub(r"\]\([^)]*\)", "", heading).strip().lower()
        anchor = re.sub(r"[^\w -]", "", words).replace(" ", "-")
        anchors.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
        seen[anchor] += 1
    return anchors


def target_of(name: str, page: str) -> str | None:
    """Return the link from a page to a public name, such as ``coterie.Pool.imap``, or None if there is no such name."""
    definition = find_public(name)
    if definition is None or (file := file_of(definition.module)) is None:
        return None
    return f"{posixpath.relpath(file, posixpath.dirname(page) or '.')}#{name}"


def find_public(name: str) -> Definition | None:
    if file_of(name):
        return Definition(name)
    parent, _, attribute = name.rpartition(".")
    owner = find_public(parent)
    return owner and look_up(owner, attribute)


def look_up(owner: Definition, name: str) -> Definition | None:
    """Find a name in a module or a class, following imports and base classes."""
    if owner.statement is None:
        return look_up_in_module(owner.module, name)
    if not isinstance(owner.statement, ast.ClassDef):
        return None
    for statement in flatten(owner.statement.body):
        if defines(statement, name):
            return Definition(owner.module, statement)
    for expression in owner.statement.bases:
        base = evaluate(expression, owner.module)
        if base and base != owner and (inherited := look_up(base, name)):
            return inherited
    return None


def look_up_in_module(module: str, name: str) -> Definition | None:
    if (file := file_of(module)) is None:
        return None
    # The last binding of a name is the one that holds.
    for statement in reversed(parse(file)):
        if defines(statement, name):
            return Definition(module, statement)
        if isinstance(statement, ast.ImportFrom) and statement.module not in (None, module):
            for alias in statement.names:
                if alias.name == "*" or (alias.asname or alias.name) == name:
                    original = name if alias.name == "*" else alias.name
                    if imported := look_up_in_module(str(statement.module), original):
                        return imported
    return Definition(f"{module}.{name}") if file_of(f"{module}.{name}") else None


def evaluate(base: ast.expr, module: str) -> Definition | None:
    """Find a base class that is written as ``Base``, ``module.Base`` or ``Base[T]``."""
    match base:
        case ast.Name(id=name):
            return look_up_in_module(module, name)
        case ast.Attribute(value=value, attr=name):
            owner = evaluate(value, module)
            return owner and look_up(owner, name)
        case ast.Subscript(value=value):
            return evaluate(value, module)
    return None


def defines(statement: ast.stmt, name: str) -> bool:
    match statement:
        case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
            return statement.name == name
        case ast.AnnAssign(target=target):
            return ast.unparse(target) == name
        case ast.Assign(targets=targets):
            return name in map(ast.unparse, targets)
    return False


@functools.cache
def parse(file: str) -> list[ast.stmt]:
    return list(flatten(ast.parse((ROOT / file).read_text(encoding="utf-8")).body))


def flatten(statements: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements, with those under a condition such as ``if TYPE_CHECKING``."""
    for statement in statements:
        if isinstance(statement, ast.If):
            yield from flatten(statement.orelse + statement.body)
        else:
            yield statement


def file_of(module: str) -> str | None:
    """Return the source of one of our modules. For the compiled module, return its stubs, which have its docstrings."""
    stem = "python/" + module.replace(".", "/")
    candidates = [f"{stem}/__init__.py", f"{stem}.py", f"{stem}.pyi"]
    return next((file for file in candidates if (ROOT / file).is_file()), None)


if __name__ == "__main__":
    main()
