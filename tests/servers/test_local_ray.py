"""A Ray cluster that Coterie starts talks to loopback only.

The tests with mocks start no process. They look at private parts of Ray, as `local_ray` itself must; where a version
of Ray lacks those, Coterie refuses to start it.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from unittest import mock

import pytest

import coterie
from coterie._distributed import local_ray
from support.programs import output_of

ray = pytest.importorskip("ray")
pytestmark = [pytest.mark.ci, pytest.mark.filterwarnings("ignore")]


class InterceptedError(Exception):
    """Ends the start of a head before it has a process."""


each_start = pytest.mark.parametrize(
    "start",
    [lambda: coterie.Pool(1, engine="ray"), lambda: local_ray.serve(1, 6379, 10001)],
    ids=["pool", "serve"],
)
ADDRESS_VARIABLES = ["TPU_DEVICE_PLUGIN_ADDR", "RAY_DASHBOARD_AGGREGATOR_AGENT_EVENTS_EXPORT_ADDR"]


@each_start
def test_mocked_ray_head_gets_loopback_and_no_tpus_and_no_api_server(start, monkeypatch) -> None:
    from ray._private import node, services  # noqa: PLC0415

    seen = {}

    def intercept(head, parameters=None, /, **settings):
        parameters = parameters or settings["ray_params"]
        seen["address"] = parameters.node_ip_address or services.get_node_ip_address()
        seen["resources"] = parameters.resources
        seen["reports"] = os.environ["RAY_USAGE_STATS_ENABLED"]
        seen["other hosts"] = [os.environ[name] for name in ADDRESS_VARIABLES if os.environ.get(name)]
        # The start of a head, with everything but the start of the API server replaced.
        stand_in = mock.Mock(_gcs_address=None, _gcs_client=None)
        stand_in.start_api_server = type(head).start_api_server.__get__(stand_in)
        type(head).start_head_processes(stand_in)
        raise InterceptedError

    api_server, outside = mock.Mock(), mock.Mock()
    monkeypatch.setattr(node.Node, "__init__", intercept)
    monkeypatch.setattr(services, "start_api_server", api_server)
    monkeypatch.setattr(services, "node_ip_address_from_perspective", outside)
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "1")
    for name in ADDRESS_VARIABLES:
        monkeypatch.setenv(name, "127.0.0.1:0")
    before = dict(os.environ)
    with pytest.raises(InterceptedError):
        start()
    assert seen == {"address": "127.0.0.1", "resources": {"TPU": 0}, "reports": "0", "other hosts": []}
    api_server.assert_not_called()
    outside.assert_not_called()
    assert {name: os.environ.get(name) for name in local_ray._ENVIRONMENT} == {
        name: before.get(name) for name in local_ray._ENVIRONMENT
    }


@each_start
@pytest.mark.parametrize("override", ['{"TPU": 4}', '{"CPU": 1, "TPU": null}'])
def test_mocked_ray_is_not_started_with_an_override_that_names_tpus(start, override, monkeypatch) -> None:
    head = mock.Mock(side_effect=InterceptedError)
    monkeypatch.setattr("ray._private.node.Node.__init__", head)
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", override)
    with pytest.raises(coterie.ConfigError, match="RAY_OVERRIDE_RESOURCES names TPUs"):
        start()
    head.assert_not_called()


@pytest.mark.parametrize("private", ["node.Node.start_api_server", "ray_constants.ENABLE_RAY_CLUSTER"])
def test_mocked_ray_that_cannot_be_confined_is_not_started(private, monkeypatch) -> None:
    init = mock.Mock()
    monkeypatch.setattr(ray, "init", init)
    monkeypatch.delattr(f"ray._private.{private}")
    with pytest.raises(coterie.ConfigError, match=r"Call ray\.init\(\) before"):
        coterie.Pool(1, engine="ray")
    init.assert_not_called()


PROGRAM = """
import json, os, psutil, coterie
with coterie.Pool(1, engine="ray") as pool:
    home = pool.apply(os.path.expanduser, ["~"])
    processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
    sockets = [each for process in processes for each in process.net_connections()]
    print(json.dumps({
        "home": home,
        "commands": [" ".join(process.cmdline()) for process in processes[1:]],
        "addresses": sorted({end.ip for each in sockets for end in (each.laddr, each.raddr) if end}),
    }))
"""


@pytest.mark.alone
def test_a_real_ray_has_sockets_on_loopback_only_and_keeps_the_home_directory(tmp_path: Path) -> None:
    output = output_of("-c", PROGRAM, env={"HOME": str(tmp_path)}, timeout=110)
    report = json.loads(output.splitlines()[-1])
    assert report["home"] == str(tmp_path)
    assert {entry.name for entry in tmp_path.iterdir()} <= {".ray"}  # Ray keeps its access token there
    assert any("raylet" in command for command in report["commands"])
    assert not any("dashboard.py" in command for command in report["commands"])
    assert set(report["addresses"]) <= {"127.0.0.1", "::1", "::ffff:127.0.0.1"}
