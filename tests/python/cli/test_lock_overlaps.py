"""`coterie lock` ends every process of its command before another holder can get the lock."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import psutil
import pytest

import coterie
from support.waiting import TIMEOUT, eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper")]

LOCK = [sys.executable, "-m", "coterie", "lock"]
# A program that leaves its session and its parent, and does not yield to SIGTERM.
STUBBORN = """setsid -f sh -c 'trap "" TERM; echo $$; exec sleep 600'; """


@pytest.fixture
def member(tmp_path) -> Iterator[coterie.Member]:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, segment_bytes=1 << 20) as member:
        yield member


@contextlib.contextmanager
def running(url: str, script: str, *options: str) -> Iterator[tuple[subprocess.Popen, psutil.Process]]:
    """Yield the wrapper, and the process whose id the script prints."""
    command = [*LOCK, "--url", url, *options, "job", "--", "sh", "-c", script]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, start_new_session=True, **pipes) as wrapper:
        program = psutil.Process(int(wrapper.stdout.readline()))
        try:
            yield wrapper, program
        finally:
            wrapper.kill()
            with contextlib.suppress(psutil.NoSuchProcess):
                program.kill()


@pytest.mark.parametrize("number", [9, signal.SIGTERM])
@pytest.mark.parametrize("whole_group", [False, True])
def test_the_lock_outlives_the_commands_processes(member, number, whole_group) -> None:
    with running(member.url, STUBBORN + "sleep 600", "--kill-after=0.3") as (wrapper, program):
        eventually(lambda: os.getpgid(member.locks()[0].pid) != wrapper.pid)
        os.kill(-wrapper.pid if whole_group else wrapper.pid, number)
        assert member.lock("job").acquire(timeout=TIMEOUT)
        assert not program.is_running()


def test_the_command_ends_if_the_holding_process_is_killed(member) -> None:
    with running(member.url, STUBBORN + "sleep 600") as (wrapper, program):
        os.kill(member.locks()[0].pid, 9)
        assert member.lock("job").acquire(timeout=TIMEOUT)
        assert not program.is_running()
        assert wrapper.wait(TIMEOUT) == 137


def test_a_suspended_wrapper_keeps_its_lock(member) -> None:
    with running(member.url, "echo $$; sleep 600", "--ttl=1", "--kill-after=0.1") as (wrapper, program):
        wrapper.send_signal(signal.SIGSTOP)
        assert not member.lock("job").acquire(timeout=3)
        assert program.is_running()


def test_a_command_that_is_cut_off_is_asked_to_stop_and_then_killed(member, tmp_path) -> None:
    script = STUBBORN + f"trap 'touch {tmp_path}/asked' TERM; sleep 600 & wait"
    with running(member.url, script, "--ttl=1", "--kill-after=1") as (wrapper, program):
        member._member.kill()
        assert wrapper.wait(TIMEOUT) == 76
        assert not program.is_running()
        assert (tmp_path / "asked").exists()


def test_a_daemon_survives_a_command_that_ends_by_itself(member) -> None:
    with running(member.url, STUBBORN) as (wrapper, program):
        assert wrapper.wait(TIMEOUT) == 0
        assert program.status() != psutil.STATUS_ZOMBIE


def test_a_killed_wrapper_leaves_the_queue(member) -> None:
    command = [*LOCK, "--url", member.url, "job", "--", "true"]
    with member.lock("job"), subprocess.Popen(command) as wrapper:
        eventually(lambda: len(member.locks()) == 2)
        wrapper.kill()
        eventually(lambda: len(member.locks()) == 1)


@contextlib.contextmanager
def in_terminal(script: str, *words: str) -> Iterator[tuple[subprocess.Popen, int]]:
    """Yield a shell that runs `script` with the arguments `words`, and its terminal."""
    terminal, line = os.openpty()
    command = ["bash", "-c", f'exec <"$0" 2>"$0"; {script}', os.ttyname(line), *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as shell:
        try:
            yield shell, terminal
        finally:
            os.close(line)
            os.close(terminal)


@pytest.mark.parametrize("redirection", ["", "< /dev/null"])
@pytest.mark.parametrize(("trap", "rest"), [("", b""), ("trap 'exit 3' INT;", b"next 3\n")])
def test_ctrl_c_ends_the_calling_script_unless_the_command_handles_it(
    member, redirection, trap, rest
) -> None:
    command = [
        *LOCK,
        "--url",
        member.url,
        "job",
        "--",
        "sh",
        "-c",
        f"{trap} echo; while :; do sleep 0.1; done",
    ]
    with in_terminal(f'"$@" {redirection}; echo next $?', *command) as (shell, terminal):
        shell.stdout.readline()
        os.write(terminal, b"\x03")
        assert shell.communicate(timeout=TIMEOUT)[0] == rest
    assert not member.locks()


def test_ctrl_c_ends_a_script_that_waits_for_the_lock(member) -> None:
    command = [*LOCK, "--url", member.url, "job", "--", "true"]
    with member.lock("job"), in_terminal('"$@"; echo next', *command) as (shell, terminal):
        eventually(lambda: len(member.locks()) == 2)
        os.write(terminal, b"\x03")
        assert shell.communicate(timeout=TIMEOUT)[0] == b""


@pytest.mark.parametrize("name", ["SIGTSTP", "SIGTTIN", "SIGTTOU"])
def test_a_job_that_is_suspended_as_its_command_starts_keeps_its_lock(member, name) -> None:
    # The signal arrives just before the supervisor leaves the job.
    program = f"""if True:
        import os, signal, coterie.__main__
        leave = os.setpgid
        os.setpgid = lambda *ids: (os.killpg(0, signal.{name}), leave(*ids))
        coterie.__main__.main()"""
    options = ["--url", member.url, "--ttl=1", "--kill-after=0.1"]
    command = [sys.executable, "-c", program, "lock", *options, "job", "--", "sleep", "600"]
    with in_terminal('set -m; "$@"; echo; read _; kill -9 %1', *command) as (shell, terminal):
        shell.stdout.readline()
        was_free = member.lock("job").acquire(timeout=2)
        os.write(terminal, b"\n")
        shell.wait(TIMEOUT)
    assert not was_free


def test_a_script_without_an_interpreter_line_is_refused_with_the_remedy(member, tmp_path) -> None:
    (script := tmp_path / "script").write_text("true\n")
    script.chmod(0o755)
    done = subprocess.run([*LOCK, "--url", member.url, "job", "--", script], capture_output=True, check=False)
    assert (done.returncode, b"#!/bin/sh" in done.stderr) == (126, True)
