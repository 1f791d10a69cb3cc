"""A member and a ``local:`` directory can keep less history than their quota allows."""

import pytest
from waiting import TIMEOUT, eventually

import coterie


def assert_history_is_bounded(client):
    for _ in range(30):
        client.kv["page"] = bytes(10_000)
    eventually(lambda: client.status().bytes < 70_000)


def test_a_member_keeps_its_bound_after_loading_a_snapshot(tmp_path):
    options = {"listen": "127.0.0.1:0", "snapshot_entries": 10, "timeout": TIMEOUT}
    for _ in range(2):
        with coterie.Member("a", data_dir=tmp_path, history_bytes=50_000, **options) as member:
            assert_history_is_bounded(member)


@pytest.mark.slow
def test_the_bound_waits_for_a_read_of_several_pages(tmp_path):
    (tmp_path / "local.history").write_text("50 kB")
    with coterie.connect(f"local:{tmp_path}", timeout=TIMEOUT) as client:
        revision = client.kv.put("page", "first")
        for _ in range(30):
            assert client.kv.range("p", revision=revision)[0].value == b"first"
            client.kv["page"] = bytes(10_000)
        eventually(lambda: client.kv.put("page", "") and client.status().bytes < 70_000)


def test_a_member_that_never_compacts_refuses_a_bound(tmp_path):
    with pytest.raises(coterie.ConfigError, match="history_bytes"):
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, history=None, history_bytes=1)


@pytest.mark.parametrize("exists", [False, True])
def test_a_file_bounds_the_history_of_a_directory(tmp_path, exists):
    if exists:
        coterie.connect(f"local:{tmp_path}").close()
    (tmp_path / "local.history").write_text("50 kB\n")
    with coterie.connect(f"local:{tmp_path}", timeout=TIMEOUT) as client:
        assert_history_is_bounded(client)


@pytest.mark.parametrize("text", ["", "0", "1 hour", "1e999"])
def test_a_file_without_a_size_is_named(tmp_path, text):
    (tmp_path / "local.history").write_text(text)
    with pytest.raises(coterie.ConfigError, match=r"local\.history must contain a positive size"):
        coterie.connect(f"local:{tmp_path}")
