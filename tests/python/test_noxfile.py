"""The table of checks in noxfile.py, its environments, and the Makefile that leads to it."""

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import environments
import nox.command
import pytest

from support.programs import output_of, run_python

ROOT = Path(__file__).parents[2]
# These are in no tier, because other checks run the same tests.
COVERED_ELSEWHERE = {"test-cpython", "test-optional-packages", "test-servers"}


def targets_in(makefile):
    rules = re.findall(r"^([a-z][a-z -]*):(?!=)", makefile, flags=re.MULTILINE)
    return {target for rule in rules for target in rule.split()}


@pytest.fixture(scope="module")
def tiers():
    """The tiers of each check."""
    rows = json.loads(output_of("-m", "nox", "--list", "--json", "--keywords", "not nothing", cwd=ROOT))
    return {row["name"]: row["tags"] for row in rows}


@pytest.fixture(scope="module")
def targets(tiers):
    return tiers.keys() | targets_in((ROOT / "Makefile").read_text(encoding="utf-8"))


@pytest.fixture
def project(tmp_path, monkeypatch):
    """The working directory, with the files of a tiny project and an environment that seems to exist."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(environments, "PINS", "constraints.txt")
    names = ["Cargo.toml", "Cargo.lock", "pyproject.toml", "PYPI.md", "constraints.txt", "python/module.py"]
    for file in [*map(Path, names), environments.Environment("venv").interpreter]:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()


def installed_groups(*groups, run=None):
    """Enter the environment, and return the groups that pip was asked for."""
    session = Mock(run=Mock(side_effect=run))
    environment = environments.Environment("venv", groups=groups, is_pinned=True)
    environments.Shell(session, environment).enter(environment)
    return [call.args[-1] for call in session.run.call_args_list if "--group" in call.args]


def test_each_test_is_in_a_tier(tiers):
    assert {name for name in tiers if name.startswith("test-") and not tiers[name]} == COVERED_ELSEWHERE


def test_each_target_that_a_page_or_a_workflow_names_exists(targets):
    files = [
        *ROOT.glob("docs/*.md"),
        *ROOT.glob(".github/workflows/*"),
        ROOT / ".ci/run",
        ROOT / "tests/README.md",
    ]
    text = "".join(
        file.read_text(encoding="utf-8") for file in [*files, ROOT / "README.md", ROOT / "CONTRIBUTING.md"]
    )
    commands = re.findall(
        r"(?:`|\$ |run: |&& |^)make((?: [a-z][a-z-]*)+)(?=`|$| +[#A-Z&])", text, flags=re.MULTILINE
    )
    named = {target for command in commands for target in command.split()}
    assert {"demo", "ci", "check-tag"} <= named
    assert not named - targets


@pytest.mark.unix("tools")
@pytest.mark.parametrize(
    ("arguments", "selection"),
    [
        (["test"], "--tags test"),
        (["docs"], "--sessions docs"),  # a directory has the same name
        (["test-nightly", "NIGHTLY=worlds docs"], "--sessions worlds docs"),
    ],
)
def test_make_passes_a_target_on_to_nox(arguments, selection):
    # The variables of a `make` that runs this test must not reach this one.
    variables = {"PATH": os.environ["PATH"]}
    commands = subprocess.check_output(["make", "--dry-run", *arguments], cwd=ROOT, env=variables, text=True)
    (command,) = [line for line in commands.splitlines() if "-m nox" in line]
    assert command.endswith(selection)


@pytest.mark.slow
def test_a_tag_of_another_version_is_refused():
    done = run_python("-m", "nox", "--sessions", "check-tag", cwd=ROOT, env={"TAG": "v0.0.1"})
    assert done.returncode == 1
    assert "The tag is 'v0.0.1', but Cargo.toml has version" in done.stderr


@pytest.mark.parametrize(("exit_status", "shown"), [(0, "1 passed\n"), (1, "caf\ufffd\n1 passed\n\n")])
def test_a_report_is_shown_in_full_only_after_a_failure_whatever_its_encoding(capsys, exit_status, shown):
    code = f"import os, sys; os.write(1, b'caf\\xe9\\n1 passed\\n'); sys.exit({exit_status})"
    session = Mock(run=lambda *words, **options: nox.command.run(words, **options))
    shell = environments.Shell(session, environments.Environment("venv"))
    with pytest.raises(nox.command.CommandFailed) if exit_status else contextlib.nullcontext():
        shell.run_tests(shlex.quote(sys.executable), "-c", code)
    assert capsys.readouterr().out == shown


@pytest.mark.usefixtures("project")
def test_a_group_is_installed_again_only_after_a_change_of_the_pins():
    assert installed_groups("test") == ["test"]
    assert installed_groups("test", "check") == ["check"]
    Path("constraints.txt").write_text("numpy==2")
    assert installed_groups("test") == ["test"]


@pytest.mark.usefixtures("project")
def test_an_installation_that_was_interrupted_is_repeated():
    installed_groups()
    with pytest.raises(KeyboardInterrupt):
        installed_groups("test", run=KeyboardInterrupt)
    assert installed_groups("test") == ["test"]


@pytest.mark.usefixtures("project")
def test_a_check_that_needs_no_package_does_not_wait_for_an_installation():
    installed_groups()
    with ThreadPoolExecutor(1) as other_check:
        # The other check enters the environment in the middle of pip's run.
        installed_groups("test", run=lambda *_, **__: other_check.submit(installed_groups).result(timeout=30))
    assert installed_groups("test") == []


@pytest.mark.usefixtures("project")
def test_the_wheel_is_outdated_by_a_change_of_the_source_but_not_by_what_is_compiled_from_it():
    Path("dist").mkdir()
    Path("dist/.built").write_text(environments.digest_of_sources())
    Path("python/module.pyc").touch()
    Path("python/_coterie.so").touch()
    assert environments.is_wheel_current()
    Path("python/module.py").rename("python/other.py")
    assert not environments.is_wheel_current()


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("installed", ["wheel", "source"])
def test_the_quick_tests_keep_what_is_installed_while_the_wheel_is_current(installed, monkeypatch):
    Path("dist").mkdir()
    Path("dist/.built").write_text(environments.digest_of_sources())
    Path("venv/.has-package").write_text(f"{installed} digest")
    chosen = []
    monkeypatch.setattr(environments.Shell, "_install_wheel", lambda _: chosen.append("wheel"))
    monkeypatch.setattr(environments.Shell, "install_source", lambda *_: chosen.append("source"))
    environments.Shell(Mock(), environments.Environment("venv", package="either")).prepare()
    assert chosen == [installed]


@pytest.mark.usefixtures("project")
def test_the_rust_tests_reuse_the_build_of_a_current_wheel_until_there_is_a_debug_build(monkeypatch):
    monkeypatch.setattr(environments, "TARGET", Path("target"))
    Path("target/release").mkdir(parents=True)
    assert environments.quick_test_profile() == ""
    Path("dist").mkdir()
    Path("dist/.built").write_text(environments.digest_of_sources())
    assert environments.quick_test_profile().startswith("--release")
    Path("target/debug").mkdir()
    assert environments.quick_test_profile() == ""


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(("version", "has_pins"), [("3.11.2", True), ("3.99.0", False)])
def test_only_a_python_that_is_newer_than_the_pins_gets_the_newest_packages(version, has_pins):
    Path("venv/pyvenv.cfg").write_text(f"home = /usr/bin\nversion = {version}\n")
    assert environments.Environment("venv", is_pinned=True).has_pins is has_pins
