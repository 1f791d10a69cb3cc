"""Which files `coterie backup` replaces."""

from __future__ import annotations

import base64
import json
import os
import shutil
from pathlib import Path

import pytest

import coterie
from support.cluster.archives import CommandError, read_backup, run_command

pytestmark = pytest.mark.slow

DATA = Path(__file__).parents[3] / "data"


@pytest.fixture(autouse=True)
def stores(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for store in ("shop", "staging"):
        put(store, store)


@pytest.fixture(params=["local:", ""], ids=["running", "stopped"])
def scheme(request):
    return request.param


def put(store: str, value: str) -> None:
    with coterie.connect(f"local:{store}") as client:
        client.kv["key"] = value


def value_in(file: str) -> bytes:
    return read_backup(Path(file).read_bytes())[1][b"key"].value


def back_up(source: str, *words: str) -> None:
    run_command("backup", source, *words)


@pytest.mark.parametrize("name", ["orders", "orders.part"])
@pytest.mark.parametrize("content", [b"x", b"id,total\n1,30\n" * 100])
def test_a_file_that_is_no_backup_is_kept(scheme, name, content):
    Path(name).write_bytes(content)
    with pytest.raises(CommandError, match=f"{name} exists, and is no backup"):
        back_up(f"{scheme}shop", "orders")
    assert Path(name).read_bytes() == content


@pytest.mark.unix("tools")
def test_a_pipe_is_not_replaced_by_a_file():
    os.mkfifo("pipe")
    with pytest.raises(CommandError, match="is no backup"):
        back_up("shop", "pipe")
    assert Path("pipe").is_fifo()


@pytest.mark.parametrize("file", ["full", "hourly"])
@pytest.mark.parametrize("options", [[], ["--since", "own"]])
def test_the_backup_of_another_store_is_kept(scheme, file, options):
    back_up("shop", "full")
    back_up("shop", "hourly", "--since", "full")
    back_up("staging", "own")
    before = Path(file).read_bytes()
    with pytest.raises(CommandError, match="the backup of another store"):
        back_up(f"{scheme}staging", file, *options)
    assert Path(file).read_bytes() == before


def test_a_job_replaces_its_own_backups_and_what_an_interruption_left(scheme):
    Path("full").touch()
    for value in ("1", "2"):
        put("shop", value)
        Path("full.part").write_bytes(bytes(200) + b"pages")
        back_up(f"{scheme}shop", "full")
        back_up(f"{scheme}shop", "hourly", "--since", "full")
        assert value_in("full") == value.encode()


def test_a_backup_that_names_no_store_is_replaced(scheme):
    for content in json.loads((DATA / "backups-0.7.0.json").read_text()).values():
        Path("nightly").write_bytes(base64.b64decode(content))
        back_up(f"{scheme}shop", "nightly")
        assert value_in("nightly") == b"shop"


@pytest.mark.parametrize("source", [["monday"], ["hourly", "--base", "monday"]])
def test_a_restored_store_replaces_the_backups_of_its_past_but_no_later_ones(scheme, source):
    back_up("staging", "other")
    for file in ("sunday", "monday"):
        put("shop", file)
        back_up("shop", file)
    back_up("shop", "hourly", "--since", "monday")
    put("shop", "tuesday")
    back_up("shop", "tuesday")
    shutil.rmtree("shop")
    run_command("restore", *source, "--name", "local", "--data-dir", "shop")
    put("shop", "restored")
    for file in ("sunday", "monday", "hourly", "monday"):
        back_up(f"{scheme}shop", file)
        assert value_in(file) == b"restored"
    with pytest.raises(CommandError, match="writes that this store lacks"):
        back_up(f"{scheme}shop", "tuesday")
    with pytest.raises(CommandError, match="the backup of another store"):
        back_up(f"{scheme}shop", "other")


@pytest.mark.parametrize("options", [[], ["--since", "full"]])
def test_an_older_copy_of_a_store_does_not_replace_a_later_backup(scheme, options):
    back_up("shop", "full")
    shutil.copytree("shop", "copy")
    put("shop", "later")
    back_up("shop", "nightly")
    with pytest.raises(CommandError, match="has writes that this store lacks"):
        back_up(f"{scheme}copy", "nightly", *options)
    assert value_in("nightly") == b"later"
    back_up(f"{scheme}copy", "full")
