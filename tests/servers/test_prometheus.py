"""A real Prometheus reads the metrics of members, with the example's alerts and dashboard."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest

import coterie
from coterie import metrics
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

ROOT = Path(__file__).parents[2]
MONITORING = ROOT / "examples" / "monitoring"
PROGRAMS = ROOT / ".venv/servers/unpacked/usr/bin"


@pytest.fixture
def prometheus(tmp_path: Path) -> Iterator[Any]:
    """Start a real Prometheus with the example's alerts, which fire without delay."""
    program = shutil.which("prometheus", path=f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}")
    if program is None:
        pytest.skip("there is no prometheus: `make test-servers` installs it")
    with contextlib.ExitStack() as stack:

        def start(target: str) -> str:
            alerts = re.sub(r"for: \d+\w", "for: 0s", (MONITORING / "alerts.yml").read_text())
            (tmp_path / "alerts.yml").write_text(alerts)
            # Without a majority, a member takes a second to say so.
            config = (MONITORING / "prometheus.yml").read_text().replace("15s", "3s")
            config, count = re.subn(r"targets: .*", f"targets: [{target!r}]", config)
            assert count == 1
            (tmp_path / "prometheus.yml").write_text(config)
            address = f"127.0.0.1:{free_ports(1)[0]}"
            process = subprocess.Popen(
                [
                    program,
                    f"--config.file={tmp_path / 'prometheus.yml'}",
                    f"--storage.tsdb.path={tmp_path / 'data'}",
                    f"--web.listen-address={address}",
                ],
                stderr=subprocess.DEVNULL,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            return f"http://{address}"

        yield start


def ask(url: str) -> Any:
    try:
        with urlopen(url, timeout=TIMEOUT) as answer:
            return json.load(answer)["data"]
    except URLError as error:
        if isinstance(error, HTTPError):
            error.close()
        return {}  # it has not started yet


def test_a_real_prometheus_fires_the_alerts_of_the_example(prometheus: Any) -> None:
    with (
        coterie.Cluster(3) as cluster,
        metrics.serve("127.0.0.1:0", *(cluster.member(number) for number in range(3))) as server,
    ):
        url = prometheus(server.url.removeprefix("http://"))

        def firing() -> set[str]:
            alerts = ask(f"{url}/api/v1/alerts").get("alerts", [])
            return {each["labels"]["alertname"] for each in alerts if each["state"] == "firing"}

        eventually(lambda: ask(f"{url}/api/v1/query?query=coterie_has_majority").get("result"))
        assert firing() <= {"CoterieDiskNearlyFull"}  # this machine's disk may be
        # Every panel of the dashboard shows something.
        dashboard = json.loads((MONITORING / "dashboard.json").read_text())
        for panel in dashboard["panels"]:
            for target in panel["targets"]:
                names = re.findall(r"(?:etcd|coterie)_\w+", target["expr"])
                assert names
                for name in names:
                    assert ask(f"{url}/api/v1/query?query={name}")["result"], name
        cluster.kill(1)
        cluster.kill(2)
        eventually(lambda: "CoterieNoMajority" in firing())
    eventually(lambda: "CoterieMemberDown" in firing())
