"""Before it builds, `make` prints the command that installs what is missing."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.unix("tools")

SCRIPT = Path(__file__).parents[2] / "scripts" / "requirements.sh"
SHELL = ["basename", "bash", "cut", "dirname", "env", "head", "id", "mktemp", "rm", "sed", "sort", "uname"]


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    """A folder that is the whole PATH: a Debian with all that the build needs."""
    for name in SHELL:
        program = shutil.which(name)
        assert program is not None
        (tmp_path / name).symlink_to(program)
    for name, code in {"cargo": "echo cargo 1.999.0", "cc": "", "apt-get": "", "curl": ""}.items():
        write(tmp_path / name, code)
    write(tmp_path / "python3", f'exec {sys.executable} "$@"')
    return tmp_path


def write(program: Path, code: str) -> None:
    program.write_text(f"#!/bin/sh\n{code}\n")
    program.chmod(0o755)


def check(machine: Path, python: str = "python3") -> list[str]:
    """Run the script, and return the lines that it prints."""
    environment = {"PATH": str(machine), "HOME": str(machine)}
    done = subprocess.run([SCRIPT, python], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == bool(done.stderr)
    assert done.stdout == ""
    return done.stderr.splitlines()


def test_nothing_is_said_when_nothing_is_missing(machine: Path) -> None:
    assert check(machine) == []


def test_all_missing_packages_are_in_one_command(machine: Path) -> None:
    write(machine / "cc", "exit 1")
    write(machine / "python3", f'case $2 in *ensurepip*) exit 1;; esac; exec {sys.executable} "$@"')
    [line] = check(machine)
    assert line.endswith("apt install python3-venv gcc libc6-dev")
    (machine / "python3").unlink()
    [line] = check(machine)
    assert line.endswith("apt install python3 python3-venv gcc libc6-dev")


@pytest.mark.slow
@pytest.mark.parametrize("cargo", [None, "exit 1", "echo cargo 1.63.0"])
def test_rust_comes_from_rustup(machine: Path, cargo: str | None) -> None:
    (machine / "cargo").unlink()
    if cargo is not None:
        write(machine / "cargo", cargo)
    [line] = check(machine)
    assert "https://sh.rustup.rs" in line
    assert ("1.63.0" in line) is (cargo == "echo cargo 1.63.0")
    write(machine / "rustup", "")
    [line] = check(machine)
    assert "rustup update stable" in line


def test_rust_that_is_not_on_the_path_is_not_installed_again(machine: Path) -> None:
    (machine / ".cargo/bin").mkdir(parents=True)
    (machine / "cargo").rename(machine / ".cargo/bin/cargo")
    assert check(machine) == ["Rust is installed, but is not on your PATH. Type: . ~/.cargo/env"]


def test_an_old_python_is_named_with_its_version(machine: Path) -> None:
    write(machine / "python3", "echo 3.9")
    [line] = check(machine)
    assert "python3 is Python 3.9" in line
    assert "make PYTHON=" in line
