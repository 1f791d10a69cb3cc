"""Metrics: what Prometheus reads from members, pools and balancers, and the example of alerts."""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener, urlopen

import pytest

import coterie
from coterie import balance, metrics
from support.ports import free_ports
from support.waiting import TIMEOUT

MONITORING = Path(__file__).parents[2] / "examples" / "monitoring"


def read(url: str) -> dict[str, float]:
    with urlopen(f"{url}/metrics", timeout=TIMEOUT) as answer:
        lines = answer.read().decode().splitlines()
    return {
        name: float(value) for name, _, value in (line.rpartition(" ") for line in lines if line[0] != "#")
    }


def health(url: str) -> tuple[int, dict[str, str]]:
    try:
        with urlopen(f"{url}/health", timeout=TIMEOUT) as answer:
            return answer.status, json.load(answer)
    except HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.mark.slow
def test_the_health_of_a_member_is_whether_it_could_write() -> None:
    with (
        coterie.Cluster(3) as cluster,
        metrics.MetricsServer("127.0.0.1:0", iter([cluster.member(0)])) as server,
    ):
        assert health(server.url) == (200, {"health": "true", "reason": ""})
        samples = read(server.url)
        assert samples['coterie_has_majority{member="n0"}'] == 1
        assert samples['etcd_network_active_peers{member="n0",Remote="n1"}'] == 1
        cluster.kill(1)
        cluster.kill(2)
        status, body = health(server.url)
        assert (status, body["health"]) == (503, "false")
        assert body["reason"].startswith("n0: ")
        assert read(server.url)['coterie_has_majority{member="n0"}'] == 0
        cluster.kill(0)
        assert health(server.url)[0] == 503


def test_a_store_that_is_full_is_not_healthy(tmp_path: Path) -> None:
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, quota=1 << 20) as member,
        metrics.serve("127.0.0.1:0", member) as server,
    ):
        with contextlib.suppress(coterie.QuotaError):
            while True:
                member.kv.put(str(time.monotonic()), bytes(100_000))
        assert health(server.url) == (
            503,
            {"health": "false", "reason": "a: the store has reached its quota"},
        )
        samples = read(server.url)
        assert samples['coterie_store_alarm{member="a"}'] == 1
        used = samples['etcd_mvcc_db_total_size_in_bytes{member="a"}']
        assert 0.5 < used / samples['etcd_server_quota_backend_bytes{member="a"}'] <= 1


@pytest.mark.slow
def test_the_command_serves_metrics(tmp_path: Path) -> None:
    [port] = free_ports(1)
    words = [
        "member",
        "a",
        "--data-dir",
        tmp_path / "a",
        "--listen",
        "127.0.0.1:0",
        "--metrics",
        f"127.0.0.1:{port}",
    ]
    with subprocess.Popen(
        [sys.executable, "-m", "coterie", *words],
        env=os.environ | {"XDG_STATE_HOME": str(tmp_path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert read(f"http://127.0.0.1:{port}")['etcd_server_has_leader{member="a"}'] in (0, 1)
        process.terminate()


@pytest.mark.slow
def test_pools_and_balancers_are_measured_as_long_as_they_are_used() -> None:
    backends = balance.RoundRobin(['say "a"', "b"])
    for _ in range(3):
        backends.done(backends.pick(), 0.1, ok=False)
    with coterie.Pool(2) as pool, metrics.serve("127.0.0.1:0", pool, backends) as server:
        pool.map(abs, range(10))
        samples = read(server.url)
        assert samples['coterie_pool_items_total{pool="Pool"}'] == 10
        assert samples['coterie_pool_workers{pool="Pool"}'] == 2
        assert samples['coterie_balancer_failures_total{balancer="RoundRobin",backend="say \\"a\\""}'] == 2
        del backends
        assert not any("balancer" in name for name in read(server.url))


@pytest.mark.slow
def test_a_proxy_is_measured_with_its_balancer() -> None:
    spare = f"127.0.0.1:{free_ports(1)[0]}"
    # The metrics are a backend of the proxy, which passes on the question for its own figures.
    with (
        metrics.serve("127.0.0.1:0") as backend,
        balance.Proxy("127.0.0.1:0", [backend.url.removeprefix("http://")], backups=[spare]) as proxy,
        metrics.serve("127.0.0.1:0", proxy) as server,
    ):
        figure = "process_open_fds{}" if sys.platform == "linux" else "process_cpu_seconds_total{}"
        assert read(f"http://{proxy.address}")[figure] > 0
        samples = read(server.url)
        assert samples['coterie_proxy_requests_total{proxy="Proxy"}'] == 1
        address = backend.url.removeprefix("http://")
        assert samples[f'coterie_balancer_picks_total{{balancer="Proxy",backend="{address}"}}'] == 1
        assert samples[f'coterie_balancer_picks_total{{balancer="Proxy backups",backend="{spare}"}}'] == 0


def test_invalid_sources_and_addresses_are_refused() -> None:
    with pytest.raises(coterie.ConfigError, match="source is 'text'"):
        metrics.serve("127.0.0.1:0", "text")  # type: ignore[arg-type]
    with metrics.serve("127.0.0.1:0") as server:
        with pytest.raises(coterie.ConfigError, match="metrics cannot be served at"):
            metrics.serve(server.url.removeprefix("http://"))
        with pytest.raises(HTTPError, match="404") as refusal:
            urlopen(server.url)
        refusal.value.close()


@pytest.mark.slow
def test_a_registry_of_prometheus_client_has_several_sources() -> None:
    prometheus = pytest.importorskip("prometheus_client")
    registry = prometheus.CollectorRegistry()
    with coterie.Cluster(3) as cluster:
        members = [cluster.member(number) for number in range(3)]
        for member in members:
            metrics.register(member, registry=registry)
        text = prometheus.generate_latest(registry).decode()
        assert len(re.findall("^# TYPE etcd_server_has_leader gauge$", text, re.MULTILINE)) == 1
        for member in members:
            assert registry.get_sample_value("etcd_server_has_leader", {"member": member.name}) == 1
        assert registry.get_sample_value("coterie_disk_syncs_total", {"member": "n0"}) > 0


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.1:http", "127.0.0.1:65536"])
def test_an_address_without_a_valid_port_is_refused(address: str) -> None:
    with pytest.raises(coterie.ConfigError, match="host:port"):
        metrics.serve(address)


def test_metrics_are_served_at_an_ipv6_address() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    with (
        metrics.serve("[::1]:0") as server,
        build_opener(ProxyHandler({})).open(f"{server.url}/metrics") as page,
    ):
        assert server.url.startswith("http://[::1]:")
        assert b"process_cpu_seconds_total" in page.read()


@pytest.mark.slow
def test_sources_with_the_same_name_get_series_of_their_own() -> None:
    one, other = balance.RoundRobin(["a"]), balance.RoundRobin(["a"])
    other.done(other.pick(), 0.1)
    with (
        coterie.Pool(1) as first,
        coterie.Pool(2) as second,
        metrics.serve("127.0.0.1:0", first, second, first, one, other) as server,
        urlopen(
            f"{server.url}/metrics?name[]=coterie_balancer_picks_total&name%5B%5D=coterie_pool_items_total"
        ) as page,
    ):
        assert [line for line in page.read().decode().splitlines() if line[0] != "#"] == [
            'coterie_pool_items_total{pool="Pool"} 0.0',
            'coterie_pool_items_total{pool="Pool-2"} 0.0',
            'coterie_balancer_picks_total{balancer="RoundRobin",backend="a"} 0.0',
            'coterie_balancer_picks_total{balancer="RoundRobin-2",backend="a"} 1.0',
        ]


def test_a_registry_finds_series_by_name_also_those_that_appear_later(tmp_path: Path) -> None:
    registry = pytest.importorskip("prometheus_client").CollectorRegistry()
    backends = balance.RoundRobin(["a"])
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        metrics.register(backends, registry=registry)
        metrics.register(member, registry=registry)
        member.kv["coterie/archive/place"] = "somewhere"
        names = {"coterie_archive_runs", "coterie_balancer_picks_total", "coterie_disk_syncs_total"}
        families = registry.restricted_registry(names).collect()
        assert {sample.name for family in families for sample in family.samples} == names


def test_a_member_has_histograms_of_latency_its_watches_and_its_memory(tmp_path: Path) -> None:
    parser = pytest.importorskip("prometheus_client.parser")
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, timeout=TIMEOUT) as member,
        coterie.connect(member.url, timeout=TIMEOUT) as client,
        metrics.serve("127.0.0.1:0", member) as server,
        client.watch("key") as watch,
    ):
        for _ in range(5):
            client.kv["key"] = "value"
        assert watch.next_batch(TIMEOUT)
        series = read(server.url)
        with urlopen(f"{server.url}/metrics") as page:
            families = {it.name: it for it in parser.text_string_to_metric_families(page.read().decode())}
    assert series['etcd_debugging_mvcc_watcher_total{member="a"}'] == 1
    assert series['coterie_client_connections{member="a"}'] >= 1
    assert abs(series['coterie_clock_skew_seconds{member="a"}']) < 1
    assert sys.platform != "linux" or series["process_resident_memory_bytes{}"] > 1 << 20
    histogram = families["coterie_request_duration_seconds"]
    *buckets, seconds, count = (it for it in histogram.samples if it.labels["kind"] == "write")
    assert (histogram.type, buckets[-1].labels["le"]) == ("histogram", "+Inf")
    assert [it.value for it in buckets] == sorted(it.value for it in buckets)
    assert buckets[-1].value == count.value >= 5
    assert seconds.value > 0
