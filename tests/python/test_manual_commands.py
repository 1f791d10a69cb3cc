"""Runs the commands that the manual shows with their output, and compares that output."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import coterie
from support.ports import free_ports
from support.programs import output_of, run_python
from support.waiting import eventually

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[2] / "docs"
COMMAND = re.compile(r"^\$ (coterie .*)\n((?:[^$`\n].*\n)*)", flags=re.MULTILINE)
# The manual's addresses. No command gets them: the tests put those of their own members in their place.
ADDRESSES = {"a": "10.0.0.1:7433", "b": "10.0.0.2:7433", "c": "10.0.0.3:7433"}
# What differs from run to run: the ids of members, the number of elections, and sizes.
VARYING = re.compile(r"\b[0-9a-f]{16}\b|(?<=term )\d+|[\d,]+(?= bytes)")


class ManualCluster:
    """The manual's members a, b and c, on this machine."""

    def __init__(self, stack, secret):
        ports = free_ports(3)
        self.peers = {name: f"127.0.0.1:{port}" for name, port in zip(ADDRESSES, ports, strict=True)}
        # With this election timeout, the leader stays the same on a busy machine.
        settings = {"peers": self.peers, "secret": secret, "election_timeout": 3, "timeout": 60}
        self.members = {
            name: stack.enter_context(coterie.Member(name, listen=address, data_dir=name, **settings))
            for name, address in self.peers.items()
        }

    def localize(self, text):
        for name, address in ADDRESSES.items():
            text = text.replace(address, self.peers[name])
        return text

    def run(self, command):
        return run_python("-m", *shlex.split(self.localize(command)))

    def follow(self, command, shown, *, status=0):
        """Run a command. In the output that the manual shows, … stands for any text within a line."""
        result = self.run(command)
        assert result.returncode == status, result.stdout + result.stderr
        pattern = ".*".join(map(re.escape, normalize(self.localize(shown)).split("…")))
        assert re.fullmatch(pattern, normalize(result.stdout)), result.stdout


def normalize(output):
    """Remove the varying numbers, and the widths of columns, which depend on the addresses."""
    # `coterie get` adds its line break only on a terminal.
    return re.sub(r"[ \t]+", " ", VARYING.sub("N", output)).removesuffix("\n")


def read_page(name):
    return (DOCS / name).read_text(encoding="utf-8")


def find_commands(page, prefix="coterie"):
    """Return a page's commands that start with `prefix`, each with the output that the page shows."""
    commands = [step for step in COMMAND.findall(read_page(page)) if step[0].startswith(prefix)]
    assert commands
    return commands


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """A cluster whose leader is a."""
    monkeypatch.chdir(tmp_path)
    secret = os.urandom(32).hex().encode()
    Path("secret").write_bytes(secret)
    with ExitStack() as stack:
        cluster = ManualCluster(stack, secret)
        for member in cluster.members.values():
            member.wait_for_leader(60)
        cluster.members["a"].members.transfer("a")
        monkeypatch.setenv("COTERIE_URL", f"coterie://{cluster.peers['a']}")
        monkeypatch.setenv("COTERIE_SECRET_FILE", "secret")
        monkeypatch.setenv("COTERIE_TIMEOUT", "60")
        yield cluster


def put_two_keys(cluster):
    cluster.members["a"].kv["config/color"] = "green"
    cluster.members["a"].kv["config/size"] = "large"


def test_the_commands_for_keys_print_what_the_manual_shows(cluster):
    for step in find_commands("commands.md"):
        cluster.follow(*step)


def test_status_and_doctor_print_what_the_manual_shows(cluster):
    put_two_keys(cluster)
    [status] = find_commands("operating.md", "coterie status")
    eventually(lambda: cluster.run(status[0]).stdout.count("up to date") == 3)
    cluster.follow(*status)

    with_stopped_member, healthy = find_commands("operating.md", "coterie doctor")
    cluster.follow(*healthy)
    cluster.members["b"].close()
    cluster.follow(*with_stopped_member, status=1)


def test_backup_verify_and_restore_print_what_the_manual_shows(cluster):
    put_two_keys(cluster)
    for step in find_commands("backups.md"):
        cluster.follow(*step)


def test_roles_prints_what_the_manual_shows(cluster):
    grant, enable, _create_secret = find_commands("access.md")
    cluster.follow(*grant)
    cluster.follow(*enable)


@pytest.mark.unix("tools")
def test_three_members_on_one_machine_survive_the_loss_of_one(tmp_path):
    *commands, shown = read_page("members.md").split("```console\n")[1].split("```")[0].splitlines()
    script = "\n".join(command.removeprefix("$ ") for command in commands)
    script = re.sub(r"(?m)^coterie", f"{shlex.quote(sys.executable)} -m coterie", script)
    for documented, port in zip([7431, 7432, 7433], free_ports(3), strict=True):
        script = script.replace(f":{documented}", f":{port}")
    output = subprocess.check_output(
        ["bash", "-ec", f"trap 'kill $(jobs -pr); wait' EXIT\n{script}"],
        cwd=tmp_path,
        env=os.environ | {"XDG_STATE_HOME": str(tmp_path), "COTERIE_TIMEOUT": "60"},
        text=True,
    )
    assert output.splitlines()[-1] == shown


def test_the_first_job_prints_what_the_manual_shows(tmp_path, monkeypatch):
    introduction = read_page("tasks.md").partition("\n## ")[0]
    blocks = re.findall(r"^```\w+\n(.*?)^```$", introduction, flags=re.MULTILINE | re.DOTALL)
    module, console, program, shown = blocks
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_URL", re.search(r"COTERIE_URL=(.*)", console)[1])
    Path("shop.py").write_text(module, encoding="utf-8")
    command = [sys.executable, "-m", *COMMAND.search(console)[1].split()]
    with subprocess.Popen(command) as worker:
        try:
            # A busy machine may need longer to start the worker than the manual's program waits.
            assert output_of("-c", program.replace("timeout=10", "timeout=60")) == shown
        finally:
            worker.kill()
