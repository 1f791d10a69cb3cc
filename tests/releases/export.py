"""Write the files of a release, or of any commit, into a directory.

python tests/releases/export.py 0.9.0 DIRECTORY
"""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
TABLE = tomllib.loads((HERE / "releases.toml").read_text(encoding="utf-8"))


def export_release(release: str, tree: Path) -> None:
    """Write a release's files. They keep their times, so what an earlier run has compiled stays valid."""
    commit = TABLE["commits"].get(release, release)
    archive = subprocess.run(
        ["git", "archive", commit], cwd=HERE.parents[1], stdout=subprocess.PIPE, check=False
    )
    if archive.returncode:
        sys.exit(f"This clone lacks the release {release}. Type: git fetch --unshallow")
    tree.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], cwd=tree, input=archive.stdout, check=True)


if __name__ == "__main__":
    export_release(sys.argv[1], Path(sys.argv[2]))
