"""Write the newest versions that pyproject.toml allows into constraints.txt. `make pins` runs this."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

HEADER = """\
# The versions that `make` and CI install. `make pins` renews this file; do not edit it.
# pip reads it as constraints, and scripts/pinned.sh reads the lines for conda-forge.
"""
# These packages would hold back NumPy for everything else.
UNPINNED_GROUPS = {"scientific"}
PROGRAMS = ["python-freethreading=3.14", "postgresql", "redis-server"]
# scripts/cross.sh needs these in the same version.
RUST = ["rust", "rust-std-aarch64-apple-darwin", "rust-std-aarch64-unknown-linux-gnu"]


def pypi_pins(oldest_python: str, groups: set[str]) -> str:
    """Return one resolution for all platforms and Pythons, with markers where they need different versions."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "--all-extras", "--universal"]
    command += [f"--python-version={oldest_python}", *(f"--group={group}" for group in sorted(groups))]
    command += ["--quiet", "--refresh", "--native-tls", "--no-header", "--no-annotate"]
    return subprocess.check_output(command, text=True)


def conda_versions(wanted: str) -> set[str]:
    """Return the final releases that match a specification such as `python=3.14`."""
    answer = subprocess.check_output(["micromamba", "search", "--json", "--channel", "conda-forge", wanted])
    versions = {package["version"] for package in json.loads(answer)["result"]["pkgs"]}
    return {version for version in versions if version.replace(".", "").isdigit()}


def conda_pin(wanted: str, *companions: str) -> str:
    """Return the line for the newest release of a package that its companions have, too."""
    versions = conda_versions(wanted).intersection(*map(conda_versions, companions))
    newest = max(versions, key=lambda version: [int(number) for number in version.split(".")])
    return f"# conda-forge: {wanted.partition('=')[0]}=={newest}\n"


def main() -> None:
    settings = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
    classifiers = settings["project"]["classifiers"]
    pythons = [line.split()[-1] for line in classifiers if "Python :: 3." in line]
    programs = [*(f"python={version}" for version in pythons), *PROGRAMS]
    packages = pypi_pins(pythons[0], set(settings["dependency-groups"]) - UNPINNED_GROUPS)
    lines = [HEADER, *map(conda_pin, programs), conda_pin(*RUST), packages]
    Path("constraints.txt").write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()
