"""Members start at other addresses, or from copies of their directories."""

from __future__ import annotations

import shutil
import time
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import ConfigError, Member
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

SETTINGS: dict[str, Any] = {"timeout": TIMEOUT, "segment_bytes": 1 << 16}


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_copy_takes_the_place_of_a_paused_member(tmp_path: Path) -> None:
    with coterie.Cluster(3, tmp_path, processes=True, **SETTINGS) as cluster:
        with cluster.connect(timeout=TIMEOUT) as client:
            client.kv["color"] = "green"
        name = f"n{(cluster.wait_for_leader(TIMEOUT) + 1) % 3}"
        cluster.pause(name)
        shutil.copytree(tmp_path / name, tmp_path / "copy")
        where: dict[str, Any] = {"listen": f"127.0.0.1:{free_ports(1)[0]}", "data_dir": tmp_path / "copy"}
        with Member(name, secret=cluster.secret, **where, **SETTINGS) as copy:
            assert copy.kv["color"] == b"green"
            cluster.resume(name)
            eventually((tmp_path / name / "superseded").exists)
            copy.kv["color"] = "red"
        cluster.kill(name)


@pytest.mark.slow
def test_a_member_stops_if_its_peers_know_of_more_starts_than_its_directory(tmp_path: Path) -> None:
    with coterie.Cluster(3, tmp_path, **SETTINGS) as cluster:
        cluster.member(0).kv["color"] = "green"
        where: dict[str, Any] = {"listen": cluster.member(0).address, "data_dir": tmp_path / "copy"}
        cluster.stop(0)
        shutil.copytree(tmp_path / "n0", tmp_path / "copy")
        for color in ("red", "blue"):
            cluster.restart(0)
            cluster.member(0).kv["color"] = color
            cluster.stop(0)
        with Member("n0", secret=cluster.secret, **where, **SETTINGS) as copy:
            eventually(copy._member.has_ended)
        with pytest.raises(ConfigError, match="is an older copy"):
            Member("n0", secret=cluster.secret, **where, **SETTINGS)
        cluster.restart(0)
        assert cluster.member(0).kv["color"] == b"blue"


@pytest.mark.slow
def test_looking_for_a_dead_member_at_the_address_of_another_closes_no_connection(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "coterie")
    with coterie.Cluster(3, tmp_path, **SETTINGS) as cluster:
        first = cluster.member(0)
        first.kv["color"] = "green"
        where: dict[str, Any] = {"listen": cluster.member(1).address, "data_dir": tmp_path / "n2"}
        cluster.stop(1)
        cluster.stop(2)
        with Member("n2", secret=cluster.secret, **where, **SETTINGS) as moved:
            moved.kv["color"] = "red"
            eventually(lambda: 'the member "n2" answers there' in caplog.text)
            caplog.clear()
            time.sleep(2)  # several more attempts
            assert "lost the connection to n2" not in caplog.text
