"""Clusters on several machines, started as the docs and `examples/deploy` say. The machines are network namespaces."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from support.cluster.network_namespaces import Machine, machines
from support.waiting import eventually

DEPLOY = Path(__file__).parents[4] / "examples" / "deploy"
DOCKERFILE = dict(re.findall(r"^([A-Z]+) (.*)$", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE))
IMAGE_ENVIRONMENT = dict(pair.split("=") for pair in DOCKERFILE["ENV"].split())
ENTRYPOINT = json.loads(DOCKERFILE["ENTRYPOINT"])

# Reads a key, perhaps after writing it, and prints the ids of the voters by name.
CLIENT = """
import json, sys, coterie
url, secret, action = sys.argv[1:]
with coterie.connect(url, secret=secret.encode(), timeout=60) as client:
    if action == "write":
        client.kv["colour"] = "green"
    assert client.kv["colour"] == b"green"
    print(json.dumps({each.name: each.id for each in client.members if each.vote is not None}))
"""


def voters(machine: Machine, url: str, secret: str, action: str = "read") -> dict[str, int]:
    return dict(json.loads(machine.output("python", "-c", CLIENT, url, secret, action)))


def end(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.wait()


@pytest.mark.slow
def test_a_secret_and_one_command_on_each_machine_make_a_cluster_that_a_fourth_joins(tmp_path: Path) -> None:
    with machines(tmp_path, "abcd") as (a, b, c, d):
        secret = a.output("coterie", "secret")
        env, url = {"COTERIE_SECRET": secret}, "coterie://10.0.0.1:7433"
        peers = "a=10.0.0.1:7433,b=10.0.0.2:7433,c=10.0.0.3:7433"
        for name, machine in zip("abc", (a, b, c), strict=True):
            machine.start("coterie", "member", name, "--data-dir", "data", "--peers", peers, env=env)
        assert sorted(voters(d, url, secret, "write")) == ["a", "b", "c"]
        assert "the other end requires TLS" in d.run("coterie", "status", url).stderr
        assert "the secret differs" in d.run("python", "-c", CLIENT, url, secret[::-1], "read").stderr
        d.start("coterie", "member", "d", "--data-dir", "data", "--join", url, env=env)
        eventually(lambda: "d" in voters(a, "coterie://10.0.0.4:7433", secret))


def mount(machine: Machine, *paths: str) -> None:
    """Put a directory of the test at the parent of each path, as a container has its own files."""
    for path in paths:
        (machine.directory / path[1:]).mkdir(parents=True)
        parent = "/run" if path.startswith("/run/") else str(Path(path).parent)
        machine.set_up(f"mount -n --bind '{machine.directory}{parent}' {parent}")


@pytest.mark.slow
def test_the_services_of_the_compose_file_form_a_cluster_and_replace_a_lost_volume(tmp_path: Path) -> None:
    services = pytest.importorskip("yaml").safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    variables = {"COTERIE_SECRET": "the secret of this test"}
    health_check = json.loads(DOCKERFILE["HEALTHCHECK"].partition(" CMD ")[2])

    def start(name: str) -> subprocess.Popen[str]:
        env = {
            key: re.sub(r"\$\{(\w+):.*\}", lambda match: variables.get(match[1], ""), value)
            for key, value in services[name]["environment"].items()
        }
        return containers[name].start(*ENTRYPOINT, *services[name]["command"], env=IMAGE_ENVIRONMENT | env)

    with machines(tmp_path, [*services]) as created:
        containers = dict(zip(services, created, strict=True))
        for name, container in containers.items():
            mount(container, services[name]["volumes"][0].partition(":")[2])
        running = {name: start(name) for name in services}
        a, c, secret = containers["a"], containers["c"], variables["COTERIE_SECRET"]
        before = voters(a, "coterie://a,b,c", secret, "write")
        eventually(lambda: a.run(*health_check).returncode == 0)

        end(running["c"])
        shutil.rmtree(c.directory / IMAGE_ENVIRONMENT["COTERIE_DATA_DIR"][1:])
        start("c")
        eventually(lambda: voters(a, "coterie://a,b", secret).get("c", before["c"]) != before["c"])
        end(running["a"])
        assert len(voters(c, "coterie://c", secret, "write")) == 3


@pytest.mark.slow
def test_the_pods_of_the_stateful_set_start_in_order_and_replace_a_lost_volume(tmp_path: Path) -> None:
    service, pods, _ = pytest.importorskip("yaml").safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    [container] = pods["spec"]["template"]["spec"]["containers"]
    names = [f"{pods['metadata']['name']}-{number}" for number in range(pods["spec"]["replicas"])]
    hosts = [f"{name}.{service['metadata']['name']}" for name in names]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    variables = {each["name"]: each.get("value") for each in container["env"]}
    secret = "the secret of this test"

    def passes(number: int, probe: dict[str, Any]) -> bool:
        url = f"http://{hosts[number]}:{ports[probe['httpGet']['port']]}{probe['httpGet']['path']}"
        program = f"import urllib.request as r; r.urlopen({url!r}, timeout={probe['timeoutSeconds']})"
        return created[number - 1].run("python", "-c", program).returncode == 0

    def start(number: int) -> subprocess.Popen[str]:
        name = names[number]
        env = {key: (value or name).replace("$(COTERIE_NAME)", name) for key, value in variables.items()}
        pod = created[number].start(*ENTRYPOINT, *json.loads(DOCKERFILE["CMD"]), env=IMAGE_ENVIRONMENT | env)
        eventually(lambda: passes(number, container["livenessProbe"]))
        eventually(lambda: passes(number, container["readinessProbe"]))
        return pod

    with machines(tmp_path, hosts) as created:
        for machine in created:
            mount(machine, *(each["mountPath"] for each in container["volumeMounts"]))
            (machine.directory / variables["COTERIE_SECRET_FILE"][1:]).write_text(secret)
        running = [start(number) for number in range(len(names))]
        before = voters(created[0], f"coterie://{hosts[0]}", secret, "write")
        assert sorted(before) == names

        # The hardest case for an ordered start: no pod runs, and the first one has lost its volume.
        url = variables["COTERIE_JOIN"]
        for pod in running:
            end(pod)
        shutil.rmtree(created[0].directory / IMAGE_ENVIRONMENT["COTERIE_DATA_DIR"][1:])
        for number in range(len(names)):
            start(number)
        first = names[0]
        eventually(lambda: voters(created[1], url, secret).get(first, before[first]) != before[first])


@pytest.mark.slow
def test_one_certificate_with_a_wildcard_serves_the_hosts_of_its_domain(tmp_path: Path) -> None:
    with machines(tmp_path, ["a.db.example"]) as [a]:
        a.output("coterie", "certs", ".", "all=*.db.example")
        tls = ["--tls-certificate", "all.pem", "--tls-key", "all-key.pem", "--tls-authority", "authority.pem"]
        a.start("coterie", "member", "a", "--data-dir", "data", "--peers", "a=a.db.example:7433", *tls)
        eventually(lambda: a.run("coterie", "status", "coterie://a.db.example", *tls).returncode == 0)
        assert "must name its host" in a.run("coterie", "status", "coterie://10.0.0.1", *tls).stderr
