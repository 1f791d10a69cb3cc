"""Run the tests, examples and manual of a release against the installed Coterie.

    python tests/releases/run.py 0.8.0 [--slow] [ARGUMENTS OF PYTEST]

Paths such as tests/python/pool name the release's files. `releases.toml` lists the differences that are allowed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

from export import TABLE, export_release
from private_names import find_dependents, find_private_names, redirect_imports, remove_tests

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
# A network with nothing but its own loopback, because some tests dial default ports.
ISOLATED = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]


def drop_tests(tree: Path, table: dict) -> int:
    """Remove the tests that are no user's programs. Return how many of them use private names."""
    tests = tree / "tests" / "python"
    private_names = find_private_names(tree / "python" / "coterie")
    count = 0
    for file in list(tests.rglob("*.py")):
        path = file.relative_to(tests).as_posix()
        if path in table["not-programs"]:
            file.unlink()
            continue
        source = file.read_text(encoding="utf-8")
        for former, package in table["renamed"].items():
            source = source.replace(former, package)
        private = {
            name for name in find_dependents(source, private_names) if name.startswith(("test_", "Test"))
        }
        listed = {name.removeprefix(f"{path}::") for name in table["not-programs"]}
        modified = file.stat().st_mtime
        file.write_text(
            redirect_imports(remove_tests(source, private | listed), table["moved"]), encoding="utf-8"
        )
        os.utime(file, (modified, modified))
        count += len(private)
    return count


def add_plugin(tests: Path) -> None:
    """Add the plugin with its table, and the test of docstrings."""
    for name in ("private_names.py", "release_plugin.py", "releases.toml"):
        shutil.copy(HERE / name, tests)
    shutil.copy(HERE / "docstrings.py", tests / "test_docstrings.py")


def main() -> int:
    parser = argparse.ArgumentParser(usage=__doc__, allow_abbrev=False)
    parser.add_argument("version", choices=TABLE["differences"])
    options, arguments = parser.parse_known_args()
    tree = ROOT / "target" / "released" / options.version
    export_release(options.version, tree)
    count = drop_tests(tree, TABLE)
    print(f"{count} test functions of {options.version} drop out, because they use private names", flush=True)
    add_plugin(tree / "tests" / "python")
    command = [sys.executable, "-m", "pytest", "-p", "release_plugin", f"--release={options.version}", "-rfE"]
    if sys.platform == "linux":
        command = ISOLATED + command
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
    # Once a test has used scipy.fft, its threads start again in each fork, and a later test counts a worker's threads.
    variables = {"PATH": path, "DUCC0_NUM_THREADS": "1"}
    return subprocess.call([*command, *arguments], cwd=tree, env=os.environ | variables)


if __name__ == "__main__":
    sys.exit(main())
