"""Check the generated texts that wheels and the sdist carry, or write them with --write.

They are committed, because pip runs only maturin when it builds from a git URL or from the sdist.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]

# The platforms of .github/workflows/wheels.yml.
TARGETS = [
    "aarch64-apple-darwin",
    "aarch64-unknown-linux-gnu",
    "aarch64-unknown-linux-musl",
    "x86_64-apple-darwin",
    "x86_64-pc-windows-msvc",
    "x86_64-unknown-linux-gnu",
    "x86_64-unknown-linux-musl",
]
LICENSE_NAME = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
LICENSES_HEADER = """\
Coterie's compiled module contains the Rust crates below; some only on certain platforms.
Their license files follow the list. A text that several crates share appears once.

The module also contains parts of Rust's standard library, which its contributors
license under Apache-2.0 OR MIT. See LICENSE-APACHE.

`make fix` generates this file from Cargo.lock.
"""
RULE = "=" * 80

RELATIVE_LINK = r"\[(?P<text>[^\[\]]*)\]\((?!https?://)[^)]*\)"
# Code comes first, because `handlers[0](event)` looks like a link.
MARKUP = re.compile(rf"(?P<code>(?P<ticks>`+).*?(?P=ticks))|(?P<picture>\s*!)?{RELATIVE_LINK}", re.DOTALL)
DESCRIPTION_HEADER = "<!-- `make fix` generates this file from README.md. -->\n\n"
DOCUMENTATION_SECTION = re.compile(r"^## Documentation\n.*?(?=^## |\Z)", re.DOTALL | re.MULTILINE)
DOCUMENTATION = """\
## Documentation

The source distribution has the changelog, and the manual in `docs/`. Start with `docs/tutorial.md`. The notebooks and
the `make` commands need a clone of the repository.

"""


class Crate(NamedTuple):
    title: str
    license: str
    directory: Path


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true")
    write = parser.parse_args().write
    texts = {
        ROOT / "PYPI.md": render_description((ROOT / "README.md").read_text(encoding="utf-8")),
        ROOT / "LICENSE-THIRD-PARTY": render_licenses(find_linked_crates()),
    }
    for file, text in texts.items():
        # An unchanged file keeps its time, so that `make` does not rebuild the wheel.
        if file.exists() and file.read_text(encoding="utf-8") == text:
            continue
        if not write:
            sys.exit(f"{file.name} is out of date. Type: python scripts/wheel_texts.py --write")
        file.write_text(text, encoding="utf-8", newline="\n")


def render_description(readme: str) -> str:
    """Return the README without its table of pages, and without links and pictures that need the repository."""
    text = DOCUMENTATION_SECTION.sub(DOCUMENTATION, readme)
    return DESCRIPTION_HEADER + MARKUP.sub(replace_markup, text)


def replace_markup(match: re.Match[str]) -> str:
    if match["picture"]:
        return ""
    return match["code"] or match["text"]


def render_licenses(crates: list[Crate]) -> str:
    """Return the list of crates, and then each distinct license text below the files that have it."""
    texts: dict[str, str] = {}
    origins = defaultdict(list)
    for crate in crates:
        for name in find_license_files(crate):
            text = (crate.directory / name).read_text(encoding="utf-8")
            words = " ".join(text.split())  # many copies differ only in their layout
            texts.setdefault(words, text.strip("\n"))
            origins[words].append(f"{crate.title}: {name}")
    lines = [LICENSES_HEADER, *(f"{crate.title} ({crate.license})" for crate in crates)]
    for words, text in texts.items():
        lines += ["", RULE, *origins[words], RULE, "", text]
    return "\n".join(lines) + "\n"


def find_license_files(crate: Crate) -> list[str]:
    """Search subdirectories too, because that is where a crate keeps the licenses of code that it has copied."""
    matches = [path for path in crate.directory.rglob("*") if LICENSE_NAME.match(path.name)]
    files = [path for path in matches if path.is_file() and path.suffix != ".rs"]
    if not files:
        sys.exit(f"{crate.title} has no license file. Choose another version, or extend LICENSE_NAME")
    return sorted(file.relative_to(crate.directory).as_posix() for file in files)


def find_linked_crates() -> list[Crate]:
    """Return the crates of other projects in the compiled module, without those that only build or test it."""
    options = ["--package=coterie", "--edges=normal,no-proc-macro", "--prefix=none"]
    options += [f"--target={target}" for target in TARGETS]
    linked = set(re.findall(r"^(\S+) v(\S+)", run_cargo("tree", *options), re.MULTILINE))
    crates = []
    for package in json.loads(run_cargo("metadata", "--format-version=1"))["packages"]:
        is_ours = package["source"] is None
        if not is_ours and (package["name"], package["version"]) in linked:
            title = f"{package['name']} {package['version']}"
            crates.append(Crate(title, package["license"], Path(package["manifest_path"]).parent))
    return sorted(crates)


def run_cargo(*arguments: str) -> str:
    command = [os.environ.get("CARGO", "cargo"), *arguments, "--locked", "--quiet", "--color=never"]
    return subprocess.check_output(command, cwd=ROOT, encoding="utf-8")


if __name__ == "__main__":
    main()
