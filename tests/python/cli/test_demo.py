"""The `coterie` command, run as a user types it."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import coterie
from coterie.__main__ import main
from coterie._base.system import console
from coterie._cli import _tour
from support.programs import run_python
from support.systems import IS_WINDOWS


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    return run_python("-W", "error", "-m", "coterie", *arguments)


def test_version() -> None:
    assert run("--version").stdout == f"coterie {coterie.__version__}\n"


@pytest.mark.slow
def test_the_installed_command_is_the_module() -> None:
    command = shutil.which("coterie", path=sysconfig.get_path("scripts"))
    done = subprocess.run([command, "--version"], capture_output=True, text=True, check=True)
    assert done.stdout == run("--version").stdout


def test_without_a_command_the_commands_are_listed() -> None:
    done = run()
    assert done.returncode == 2
    assert "demo" in done.stderr


@pytest.mark.parametrize(
    ("line", "has_remedy"),
    [("--url memory: put a 1", True), ("--url=memory: put a 1", True), ("put --url memory: a", False)],
)
def test_an_option_before_the_command_is_refused_with_its_remedy(
    line: str, capsys: pytest.CaptureFixture[str], *, has_remedy: bool
) -> None:
    with pytest.raises(SystemExit) as end:
        main(line.split())
    assert end.value.code == 2
    assert capsys.readouterr().err.endswith("after the command: coterie put --url ...\n") is has_remedy


@pytest.mark.slow
def test_the_tour_has_all_chapters_and_ends_with_the_tutorial() -> None:
    done = run("demo")
    assert done.returncode == 0, done.stderr
    output = " ".join(done.stdout.split())  # undoes the wrapping of long lines
    for number, chapter in enumerate(_tour.CHAPTERS, 1):
        assert f"{number}. {chapter.__doc__}" in output
    *_, to_type, _, last = done.stdout.splitlines()
    assert "docs/tutorial.md" in last
    command = console.split(to_type.strip())
    assert "ConsistentHash" in subprocess.run(command, capture_output=True, check=True, text=True).stdout
    assert "\x1b" not in done.stdout, "escape codes are for terminals"


@pytest.mark.slow
def test_the_act_with_members_finds_every_acknowledged_write_after_the_kill() -> None:
    *_, table, about_the_lock = _tour.members()
    assert isinstance(table, list)
    rows = {row[0]: row[1:] for row in table}
    assert all(isinstance(count, int) and count >= _tour.ENOUGH // 2 for count in rows["acknowledged"])
    assert rows["acknowledged, but lost"][-1] == 0
    assert "token" in str(about_the_lock)


@pytest.mark.parametrize("plain", [False, True])
def test_titles_are_bold_on_a_terminal_unless_the_tour_is_plain(
    *, plain: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(_tour, "CHAPTERS", [_tour.consensus])
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    if IS_WINDOWS:
        monkeypatch.setattr(console, "enable_styles", lambda: True)
    _tour.run(plain=plain)
    assert ("\x1b[1m1. Consensus" in capsys.readouterr().out) is not plain


def test_tables_stand_in_columns() -> None:
    assert _tour.aligned([["node", "keys"], ["a", 12345], ["long name", "–"]]) == [
        "  node         keys",
        "  a          12,345",
        "  long name       –",
    ]


@pytest.mark.slow
def test_commands_say_in_a_line_what_is_wrong(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for arguments, message in [
        (("certs", str(tmp_path / "file"), "a"), "is a file, not a directory"),
        (
            ("member", "a", "--data-dir", str(tmp_path), "--history", "forever"),
            "neither a positive number of seconds nor none",
        ),
    ]:
        done = run(*arguments)
        assert done.returncode
        assert message in done.stderr.splitlines()[-1]
        assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--listen nohost", '--listen: "nohost" must be host:port'),
        ("--listen 0.0.0.0:0", "set --insecure if"),
        ("--election-timeout 0.01", "--election-timeout: must be at least twice --heartbeat-interval"),
        ("--election-timeout 0", "--election-timeout: '0' is not a positive number of seconds"),
        ("--quota -5", "--quota: '-5' is not a positive whole number"),
        ("--secret-file /missing", "--secret-file: /missing: "),
    ],
)
def test_errors_name_options_and_not_parameters(
    options: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["member", "a", "--data-dir", str(tmp_path), "--listen", "127.0.0.1:0", *options.split()]
    try:
        status = main(command)
    except SystemExit as end:
        status = int(end.code or 0)
    assert status
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("closed", [">&-", "2>&-", "<&- >&- 2>&-"])
@pytest.mark.unix("tools")
def test_commands_work_with_closed_outputs(closed: str) -> None:
    command = f"{shlex.quote(sys.executable)} -m coterie status memory: {closed}"
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def completed(shell: str, line: str, directory: Path) -> set[str]:
    """Return what a shell offers at the end of a line."""
    program = shutil.which(shell)
    if program is None:
        pytest.skip(f"{shell} is not installed")
    script = directory / "completion"
    script.write_text(run("completion", shell).stdout)
    if shell == "fish":
        code = f"source {script}; complete -C {shlex.quote(line)}"
    else:
        words = line.split(" ")
        code = f"source {script}; COMP_WORDS=({shlex.join(words)}); COMP_CWORD={len(words) - 1}; _coterie; printf '%s\\n' ${{COMPREPLY[@]}}"
    done = subprocess.run([program, "-c", code], capture_output=True, text=True, check=True, cwd=directory)
    assert done.stderr == ""
    return {row.split("\t")[0] for row in done.stdout.splitlines() if row}


@pytest.mark.slow
@pytest.mark.parametrize("shell", ["bash", "fish"])
@pytest.mark.unix("tools")
def test_shells_complete_commands_options_and_their_values(shell: str, tmp_path: Path) -> None:
    assert completed(shell, "coterie re", tmp_path) == {"restore"}
    assert completed(shell, "coterie status --j", tmp_path) == {"--json"}
    assert completed(shell, "coterie member a --role ", tmp_path) == {"voter", "observer"}
    assert completed(shell, "coterie completion ", tmp_path) == {"bash", "fish", "zsh"}


@pytest.mark.slow
def test_the_tour_fits_a_narrow_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    _tour.run(plain=True)
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) > 50
    assert [line for line in lines if len(line) > 80 and "help(coterie)" not in line] == []


@pytest.mark.slow
def test_a_closed_pipe_ends_the_tour_quietly() -> None:
    command = [sys.executable, "-m", "coterie", "demo"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as tour:
        assert tour.stdout is not None
        assert tour.stderr is not None
        tour.stdout.readline()
        tour.stdout.close()
        assert tour.stderr.read() == ""
        assert tour.wait(60) == 0
