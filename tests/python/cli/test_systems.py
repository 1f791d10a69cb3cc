"""What commands do alike on all systems, although signals, consoles and paths differ."""

from __future__ import annotations

import contextlib
import io
import json
import os
import signal
import subprocess
import sys

import pytest

import coterie
from coterie.__main__ import main
from coterie._cli import _tour, proxy
from support.consoles import OWN_GROUP, signal_group
from support.programs import run_python
from support.systems import IS_WINDOWS
from support.waiting import TIMEOUT, refusing_address

windows = pytest.mark.skipif(not IS_WINDOWS, reason="only for Windows")

# Wine cannot send Ctrl-Break, so this program raises the signal itself once a file exists.
SELF_STOPPING = """
import os, signal, sys, threading, time
from coterie.__main__ import main

def stop():
    while not os.path.exists("stop"):
        time.sleep(0.01)
    signal.raise_signal(signal.SIGBREAK)

threading.Thread(target=stop, daemon=True).start()
sys.exit(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("way", ["SIGINT", "SIGTERM", pytest.param("SIGBREAK", marks=windows)])
@pytest.mark.parametrize("name", ["member", "proxy", "archive", "worker"])
def test_a_service_stops_gracefully(tmp_path, name, way):
    (tmp_path / "shop.py").write_text("from coterie.tasks import Tasks\ntasks = Tasks()\ntasks.task(abs)")
    with contextlib.ExitStack() as stack:
        member = stack.enter_context(coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a"))
        nowhere = stack.enter_context(refusing_address())
        words, sign_of_life = {
            "member": (["b", "--listen", "127.0.0.1:0", "--data-dir", "b"], "b listens on"),
            "proxy": (["--listen", "127.0.0.1:0", "--to", nowhere], "listens on"),
            "archive": ([member.url, "archive"], "coterie.archive"),
            "worker": ([member.url, "shop", "--concurrency", "1"], "running abs"),
        }[name]
        program = ["-c", SELF_STOPPING] if way == "SIGBREAK" else ["-m", "coterie"]
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        process = subprocess.Popen(
            [sys.executable, *program, name, *words], cwd=tmp_path, **streams, **OWN_GROUP
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        assert any(sign_of_life in line for line in process.stdout)
        if way == "SIGBREAK":
            (tmp_path / "stop").touch()
        else:
            signal_group(process, getattr(signal, way))
        rest = process.stdout.read()
        assert process.wait(TIMEOUT) == 0, rest
        assert "Traceback" not in rest


@pytest.mark.slow
@pytest.mark.parametrize("has_settings", [False, True])
def test_the_member_of_a_parent_stops_when_its_input_ends(tmp_path, has_settings):
    settings = json.dumps({"listen": "127.0.0.1:0", "data_dir": str(tmp_path)}) + "\n"
    done = run_python("-m", "coterie", "member", "a", "--from-parent", input=settings if has_settings else "")
    assert (done.returncode, done.stderr) == (0, "")
    assert (tmp_path / "member.json").exists() is has_settings


@pytest.mark.slow
def test_a_full_pipe_for_the_log_does_not_hold_a_command_up():
    program = """
import logging
from coterie._cli._shared import log_to_stderr
log_to_stderr()
import time
dropped = False
while not dropped:
    began = time.monotonic()
    logging.info("x" * 1000)
    dropped = time.monotonic() > began + 0.9
"""
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process:
        assert process.wait(TIMEOUT) == 0
        assert b"INFO root: xxx" in process.stderr.readline()


@pytest.mark.parametrize("encoding", ["cp1252", "cp932", "ascii"])
def test_the_tour_is_ascii_in_a_code_page(monkeypatch, encoding):
    output = io.TextIOWrapper(io.BytesIO(), encoding, write_through=True)
    monkeypatch.setattr(sys, "stdout", output)
    monkeypatch.setenv("PYTHONIOENCODING", encoding)
    monkeypatch.setattr(_tour, "CHAPTERS", [_tour.consensus])
    assert main(["demo"]) == 0
    chapter = output.buffer.getvalue().partition(b"docs/examples.md")[0]
    assert b"......" in chapter
    assert chapter.isascii()


@windows
@pytest.mark.parametrize(("chosen", "ellipsis"), [("", "…".encode()), ("cp437", rb"\u2026")])
def test_output_survives_a_code_page_and_has_plain_line_breaks(monkeypatch, chosen, ellipsis):
    monkeypatch.setenv("PYTHONIOENCODING", chosen)
    output = io.TextIOWrapper(io.BytesIO(), "cp437", write_through=True)
    monkeypatch.setattr(sys, "stdout", output)
    with pytest.raises(SystemExit, match="0"):
        main(["member", "--help"])
    assert b"HOST:PORT," + ellipsis in output.buffer.getvalue()
    assert b"\r" not in output.buffer.getvalue()


@windows
def test_the_null_device_is_no_terminal_for_the_tour(monkeypatch):
    with open(os.devnull, "w", encoding="utf-8") as null:  # noqa: PTH123 - a device
        monkeypatch.setattr(sys, "stdout", null)
        assert not _tour.console.enable_styles()


@windows
def test_the_file_of_a_proxy_keeps_the_backslashes_of_paths():
    line = r'--key C:\tls\key.pem --certificate "C:\my files\a.pem" # a comment'
    assert proxy._words(line) == ["--key", r"C:\tls\key.pem", "--certificate", r"C:\my files\a.pem"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_file_of_a_proxy_may_be_saved_by_notepad_or_powershell(tmp_path, capsys, encoding):
    file = tmp_path / "proxy.conf"
    file.write_text("--listen 127.0.0.1:0 # für uns\n--to \\\n  nowhere\n", encoding, newline="\r\n")
    assert main(["proxy", "--config", str(file)]) == 1
    assert "'nowhere' is no address" in capsys.readouterr().err


@windows
def test_a_command_under_a_lock_is_refused_with_a_remedy(capsys):
    assert main(["lock", "--url", "memory:", "job", "--", "whoami"]) == 1
    assert "not available on Windows; run the command from Python" in capsys.readouterr().err
