"""The shell commands that Coterie suggests can be pasted, whatever the names in them."""

from __future__ import annotations

import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.__main__ import main
from support.cluster.archives import CommandError, run_command
from support.ports import free_ports
from support.waiting import TIMEOUT

pytestmark = pytest.mark.unix("tools")

NAME = "ann's $HOME; a b"


@pytest.mark.slow
def test_the_doctor_quotes_the_name_of_a_member(tmp_path, capsys):
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(("a", "b", NAME), free_ports(3), strict=True)}

    def start(name):
        return coterie.Member(name, listen=peers[name], peers=peers, data_dir=tmp_path / name)

    with ThreadPoolExecutor(3) as threads:
        one, two, three = threads.map(start, peers)
    with one, two:
        with three:
            one.kv.put("ready", "yes", timeout=TIMEOUT)
        main(["doctor", f"coterie://{peers['a']}", "--json"])
    commands = [finding["command"] for finding in json.loads(capsys.readouterr().out)["findings"]]
    assert ["coterie", "member", NAME] in [shlex.split(each, comments=True)[:3] for each in commands]


def test_the_options_for_a_new_certificate_are_quoted(tmp_path):
    words = shlex.split(run_command("certs", tmp_path / NAME, "a").splitlines()[1])
    assert words[:2] == ["--tls-certificate", str(tmp_path / NAME / "a.pem")]


def test_the_location_of_a_missing_archive_is_quoted(tmp_path):
    with pytest.raises(CommandError) as error:
        run_command("archive", "verify", tmp_path / NAME)
    assert shlex.split(re.findall("`(.*)`", error.value.args[0])[0])[-1] == str(tmp_path / NAME)
