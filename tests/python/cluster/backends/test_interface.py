"""The compiled client, the backends and the asyncio cores all have the methods that `Core` declares."""

from __future__ import annotations

from pathlib import Path

import pytest

import coterie
from coterie import _coterie
from coterie._cluster.client import asyncio_cores
from coterie._cluster.client.cores import Core
from coterie._cluster.connect.urls import capabilities_of, open_core


def methods_of(kind: type) -> set[str]:
    return {name for name in dir(kind) if not name.startswith("_")}


def test_the_protocol_declares_each_method_of_the_compiled_client() -> None:
    assert methods_of(Core) == methods_of(_coterie.ClientCore) - {"cork", "memory", "network"}


@pytest.mark.parametrize("kind", [asyncio_cores.ClientCore, asyncio_cores.BackendCore])
def test_an_asyncio_core_has_each_method_but_backup(kind: type) -> None:
    assert methods_of(Core) - methods_of(kind) == {
        "backup",
        "is_closed",
        "trouble",
    }  # the last two: per instance


def test_a_backend_refuses_a_declared_request_and_has_no_other_names(tmp_path: Path) -> None:
    core = open_core(f"file://{tmp_path}", 5, None)
    with pytest.raises(coterie.RequestError, match="but not member status"):
        core.member_status(5)
    assert not hasattr(core, "member_state")


@pytest.mark.parametrize(
    ("url", "has_leases", "has_members"),
    [
        ("coterie://a", True, True),
        ("member:a", True, True),
        ("memory:", True, True),
        ("etcds://a", True, False),
        ("redis://a", False, False),
        ("zookeeper://a", False, False),
        ("shm://a", False, False),
    ],
)
def test_each_kind_of_core_declares_its_capabilities(url: str, has_leases: bool, has_members: bool) -> None:
    capabilities = capabilities_of(url)
    assert (capabilities.has_leases, capabilities.has_members) == (has_leases, has_members)
