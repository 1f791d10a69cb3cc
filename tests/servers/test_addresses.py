"""Each part of an engine's address is used, or refused."""

from __future__ import annotations

import pytest

import coterie


@pytest.mark.parametrize(
    "url",
    [
        "redis://host/x",
        "redis://host/0/1",
        "redis://host/1?db=2",
        "redis://host?db=x",
        "redis://host?db=",
        "redis://host?decode_responses=yes",
        "redis://host?ssl_cert_reqs=none",
        "redis://host#0",
        "redis://host:port",
        "redis://a,b",
        "etcd://host:port",
        "etcd://host/folder",
        "etcd://host?timeout=1",
        "etcd://host#x",
        "etcd://a,,b",
        "etcd://::1",
        "etcd://",
        "zookeeper://host:99999",
        "zookeeper://host//folder",
        "zookeeper://host/a/../b",
        "zookeeper://host?x",
        "file:///folder?x",
        "file:///folder#x",
        "shm://name?x",
        "shm://name/x",
    ],
)
def test_an_address_with_a_part_that_would_be_ignored_is_refused(url: str) -> None:
    with pytest.raises(coterie.ConfigError, match=r"must have the form|must name|write"):
        coterie.connect(url)


@pytest.mark.parametrize("url", ["dask://host:port", "dask://a/b", "ray://a,b", "ray://user@a", "dask://a?x"])
def test_the_address_of_a_pools_cluster_names_one_server(url: str) -> None:
    with pytest.raises(coterie.ConfigError, match="must have the form"):
        coterie.Pool(engine=url)


@pytest.mark.parametrize("scheme", ["etcd", "redis", "zookeeper"])
@pytest.mark.parametrize("password", ["se/cret", "se?cret", "se#cret", "12/se"])
def test_a_password_with_special_characters_is_explained_and_not_shown(scheme: str, password: str) -> None:
    with pytest.raises(coterie.ConfigError, match="password, write / as %2F") as raised:
        coterie.connect(f"{scheme}://name:{password}@host:1/?x")
    assert "se" not in str(raised.value).partition(" must have")[0]
    assert "cret" not in str(raised.value)


def test_addresses_without_ports_and_with_ipv6_lead_to_the_usual_ports() -> None:
    for url, shown in {
        "etcd://name:pass%2Fword@[::1],b:1": "[::1]:2379,b:1",
        "zookeeper://a,b:1/folder/": "a:2181,b:1",
        "redis://": "localhost",
        "redis://name:pass%2Fword@[::1]:1/2?client_name=me": "::1:1",
    }.items():
        with coterie.connect(url) as client:
            assert client._core._shown.startswith(shown)
