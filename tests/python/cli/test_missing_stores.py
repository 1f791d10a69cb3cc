"""Only the commands that add something create a `local:` store."""

from __future__ import annotations

import pytest

from support.cluster.archives import CommandError, run_command

COMMANDS = [
    "get color",
    "list",
    "watch",
    "delete color",
    "locks",
    "unlock door",
    "members",
    "members remove a",
    "jobs shop",
    "jobs shop --retry 1",
    "status",
    "doctor",
    "logs",
    "dashboard",
    "roles",
    "backup file",
    "archive directory",
]


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("exists", [False, True])
def test_a_mistyped_path_is_an_error_and_nothing_is_created(tmp_path, monkeypatch, command, exists):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_URL", "local:." if exists else "local:stroe")
    with pytest.raises(CommandError, match="there is no store in"):
        run_command(*command.split())
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    "command", ["backup . file", "accept-loss .", "accept-loss new", "archive verify new"]
)
def test_a_directory_without_data_stays_empty(tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CommandError):
        run_command(*command.split())
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_put_creates_a_store_that_the_others_read(tmp_path):
    url = f"--url=local:{tmp_path / 'store'}"
    run_command("put", "color", "green", url)
    assert run_command("list", url) == "color\tgreen\n"
