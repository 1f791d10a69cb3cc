#!/usr/bin/env python3
"""Check the crates against deny.toml. Advisories change daily, so they have a job of their own in ci.yml.

The wheel of cargo-deny fails on the package ids of newer versions of cargo. So this script stands in for
cargo when cargo-deny asks for `cargo metadata`, and gives it the old form of the ids. Newer versions of
cargo-deny (CARGO_DENY=…) accept that form, too.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

REAL_CARGO = "COTERIE_REAL_CARGO"  # set while this script stands in for cargo


def main() -> int:
    if cargo := os.environ.get(REAL_CARGO):
        return stand_in(cargo, sys.argv[1:])
    command = [os.environ.get("CARGO_DENY", "cargo-deny"), "--locked", "--workspace", "--all-features"]
    command += ["check", "--hide-inclusion-graph", "licenses", "bans", "sources"]
    variables = {"CARGO": str(Path(__file__).resolve()), REAL_CARGO: os.environ.get("CARGO", "cargo")}
    return subprocess.run(command, env=os.environ | variables, check=False).returncode


def stand_in(cargo: str, arguments: list[str]) -> int:
    if "metadata" not in arguments:
        return subprocess.run([cargo, *arguments], check=False).returncode
    done = subprocess.run([cargo, *arguments], check=False, stdout=subprocess.PIPE)
    if done.returncode:
        return done.returncode
    metadata = json.loads(done.stdout)
    ids = {package["id"]: old_id(package) for package in metadata["packages"]}
    json.dump(replaced(metadata, ids), sys.stdout)
    return 0


def old_id(package: dict[str, Any]) -> str:
    source = package["source"] or f"path+file://{Path(package['manifest_path']).parent}"
    return f"{package['name']} {package['version']} ({source})"


def replaced(value: Any, ids: dict[str, str]) -> Any:
    match value:
        case str():
            return ids.get(value, value)
        case list():
            return [replaced(item, ids) for item in value]
        case dict():
            return {key: replaced(item, ids) for key, item in value.items()}
        case _:
            return value


if __name__ == "__main__":
    sys.exit(main())
