"""Run the tests, examples and manual of a release against the installed Coterie.

    python tests/released/run.py 0.6.0 [--slow] [ARGUMENTS OF PYTEST]

Paths such as tests/python/pool name the release's files. `releases.toml` lists the differences that are allowed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from private_names import redirect_imports

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
# A network with nothing but its own loopback, because some tests dial default ports.
ISOLATED = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]


def export_release(commit: str, tree: Path) -> None:
    """Write a commit's files. They keep their times, so the bytecode of an earlier run stays valid."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        sys.exit(f"This clone lacks the release {commit}. Type: git fetch --unshallow")
    tree.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], cwd=tree, input=archive.stdout, check=True)


def prepare_tests(tests: Path, moved: dict[str, str]) -> None:
    """Let the release's test modules be imported, and add the plugin and the test of docstrings."""
    for file in tests.rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        redirected = redirect_imports(source, moved)
        if redirected != source:
            file.write_text(redirected, encoding="utf-8")
    for name in ("private_names.py", "release_plugin.py", "releases.toml"):
        shutil.copy(HERE / name, tests)
    shutil.copy(HERE / "docstrings.py", tests / "test_docstrings.py")


def main() -> int:
    table = tomllib.loads((HERE / "releases.toml").read_text(encoding="utf-8"))
    parser = argparse.ArgumentParser(usage=__doc__, allow_abbrev=False)
    parser.add_argument("version", choices=table["releases"])
    options, arguments = parser.parse_known_args()
    tree = ROOT / "target" / "released" / options.version
    export_release(table["releases"][options.version]["commit"], tree)
    prepare_tests(tree / "tests" / "python", table["moved"])
    command = [sys.executable, "-m", "pytest", "-p", "release_plugin", f"--release={options.version}", "-rfE"]
    if sys.platform == "linux":
        command = ISOLATED + command
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
    return subprocess.call([*command, *arguments], cwd=tree, env=os.environ | {"PATH": path})


if __name__ == "__main__":
    sys.exit(main())
