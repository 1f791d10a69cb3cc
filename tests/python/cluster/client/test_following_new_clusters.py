"""The client that follows a restored or new cluster."""

from __future__ import annotations

import pickle
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coterie
from coterie.__main__ import main
from coterie._cluster.connect.following import connect_following
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

SECRET = b"a secret of some length"


@pytest.fixture(autouse=True)
def _settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_SECRET", SECRET.decode())
    monkeypatch.setenv("COTERIE_TIMEOUT", str(TIMEOUT))


@pytest.mark.parametrize("successor", ["restored", pytest.param("new", marks=pytest.mark.slow)])
def test_a_request_that_waits_goes_to_the_next_cluster(successor, tmp_path, monkeypatch) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = {"listen": address, "secret": SECRET, "segment_bytes": 1 << 20}
    monkeypatch.setenv("COTERIE_URL", f"coterie://{address}")
    backup = str(tmp_path / "backup")
    with connect_following() as client, coterie.connect() as plain, ThreadPoolExecutor() as threads:
        copy = pickle.loads(pickle.dumps(client))
        with coterie.Member("a", data_dir=tmp_path / "old", **options):
            jobs = client.queue("jobs")
            jobs.put("saved")
            assert main(["backup", backup]) == 0
            jobs.put("lost")
            lease = client.lease(ttl=TIMEOUT)
            mirror = client.mirror("color")
            assert plain.kv.get("color") is copy.kv.get("color") is None
        waiting = threads.submit(jobs.put, "late")
        if successor == "restored":
            assert main(["restore", backup, "--data-dir", str(tmp_path / "next"), "--name", "a"]) == 0
        with coterie.Member("a", data_dir=tmp_path / "next", **options), copy, client:
            waiting.result(TIMEOUT)
            for expected in [b"saved", b"late"] if successor == "restored" else [b"late"]:
                with copy.queue("jobs").get(timeout=TIMEOUT) as job:
                    assert job.value == expected
            assert jobs.qsize() == 0
            with pytest.raises(coterie.LockLostError):
                lease.put("color", "red")
            with pytest.raises(coterie.StoppedError):
                eventually(lambda: mirror.get("color"))
            with pytest.raises(coterie.StoppedError, match="replaced by a new one"):
                plain.kv.get("color")
        with pytest.raises(coterie.StoppedError, match="closed"):
            client.kv.get("color")


@pytest.mark.slow
@pytest.mark.unix("open files")
def test_a_deleted_directory_is_created_again(tmp_path: Path, caplog, monkeypatch) -> None:
    monkeypatch.setenv("COTERIE_URL", f"local:{tmp_path / 'store'}")
    with connect_following() as client, ThreadPoolExecutor() as threads:
        client.kv["color"] = "red"
        waiting = threads.submit(client.queue("jobs").get, timeout=TIMEOUT)
        eventually(lambda: client.kv.count("coterie/queue/jobs/"))
        shutil.rmtree(tmp_path / "store")
        with pytest.raises(coterie.StoppedError):
            waiting.result(TIMEOUT)
        assert "was deleted or replaced" in caplog.text
        client.queue("jobs").put("mail")
        with client.queue("jobs").get(timeout=TIMEOUT) as job:
            assert (job.value, client.kv.get("color")) == (b"mail", None)
