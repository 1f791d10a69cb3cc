"""Write or check the versions in constraints.txt. `make pins`, `make add-pins` and `make check-pins` run this."""

import argparse
import json
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

PINS = Path("constraints.txt")
SETTINGS = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
PYTHONS = [line.split()[-1] for line in SETTINGS["project"]["classifiers"] if "Python :: 3." in line]
HEADER = """\
# The versions that `make` and CI install. `make pins` renews this file; do not edit it.
# pip reads it as constraints, and scripts/pinned.sh reads the lines for conda-forge.
"""
# These packages would hold back NumPy for everything else.
UNPINNED_GROUPS = {"scientific"}
PROGRAMS = ["python-freethreading=3.14", "actionlint", "postgresql", "redis-server"]


def pypi_pins(*options: str) -> str:
    """Return one resolution for all platforms and Pythons, with markers where they need different versions."""
    groups = set(SETTINGS["dependency-groups"]) - UNPINNED_GROUPS
    command = [sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "--all-extras", "--universal"]
    command += [f"--python-version={PYTHONS[0]}", *(f"--group={group}" for group in sorted(groups))]
    command += ["--quiet", "--refresh", "--system-certs", "--no-header", "--no-annotate", *options]
    return subprocess.check_output(command, text=True)


def conda_versions(wanted: str) -> set[str]:
    """Return the final releases that match a specification such as `python=3.14`."""
    answer = subprocess.check_output(["micromamba", "search", "--json", "--channel", "conda-forge", wanted])
    versions = {package["version"] for package in json.loads(answer)["result"]["pkgs"]}
    return {version for version in versions if version.replace(".", "").isdigit()}


def conda_pin(wanted: str) -> str:
    """Return the line for the newest release of a package."""
    versions = conda_versions(wanted)
    newest = max(versions, key=lambda version: [int(number) for number in version.split(".")])
    return f"# conda-forge: {wanted.partition('=')[0]}=={newest}\n"


def renew() -> None:
    """Pin the newest version of everything."""
    programs = [*(f"python={version}" for version in PYTHONS), *PROGRAMS]
    lines = [HEADER, *map(conda_pin, programs), pypi_pins()]
    PINS.write_text("".join(lines), encoding="utf-8")


def add() -> None:
    """Pin new requirements, and keep each version that still fits."""
    old = PINS.read_text(encoding="utf-8")
    comments = [line for line in old.splitlines(keepends=True) if line.startswith("#")]
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, PINS.name)
        output.write_text(old, encoding="utf-8")  # uv prefers the versions that its output file already has
        pypi_pins(f"--output-file={output}")
        packages = output.read_text(encoding="utf-8")
    PINS.write_text("".join([*comments, packages]), encoding="utf-8")


def check() -> None:
    """Fail unless every requirement has a pin that fits each supported Python, not only the one that CI uses."""
    try:
        needed = versions_in(pypi_pins(f"--constraints={PINS}"))
    except subprocess.CalledProcessError:
        sys.exit(f"uv cannot resolve {PINS}. If it names a conflict, type: make add-pins")
    missing = needed - versions_in(PINS.read_text(encoding="utf-8"))
    if missing:
        sys.exit(f"{PINS} lacks {', '.join(sorted(missing))}. Type: make add-pins")


def versions_in(pins: str) -> set[str]:
    """Return each `name==version` without its markers."""
    return {line.split()[0] for line in pins.splitlines() if line and not line.startswith("#")}


def main() -> None:
    actions = {"renew": renew, "add": add, "check": check}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=actions)
    actions[parser.parse_args().action]()


if __name__ == "__main__":
    main()
