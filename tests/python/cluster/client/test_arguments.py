"""A wrong argument of a client, a member or a cluster is refused where it is given, with its name and value."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.exceptions import ConfigError

# What an exception says is expected, by the kind of the argument.
SECONDS = "it must be a positive number of seconds"
WAIT = "it must be a number of seconds"
WHOLE = "it must be a (positive )?whole number"
NAME = "a name must be str or bytes, not int"
FILES = r"tls must be three files.*\(certificate, private key, certificate of the authority\)"


@pytest.fixture(scope="module")
def client() -> Iterator[Any]:
    with coterie.connect("memory:") as connected:
        yield connected


@pytest.mark.parametrize("wrong", ["5", -1, 0, float("nan"), None, [5]])
@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("timeout", lambda _, wrong: coterie.connect("memory:", timeout=wrong)),
        ("ttl", lambda client, wrong: client.lock("a", ttl=wrong)),
        ("ttl", lambda client, wrong: client.rlock("a", ttl=wrong)),
        ("ttl", lambda client, wrong: client.election("a", ttl=wrong)),
        ("timeout", lambda _, wrong: coterie.Cluster(1, timeout=wrong)),
        ("timeout", lambda _, wrong: coterie.Member("a", data_dir="unused", timeout=wrong)),
        ("election_timeout", lambda _, wrong: coterie.Member("a", data_dir="unused", election_timeout=wrong)),
    ],
)
def test_a_duration_must_be_a_positive_number(
    client: Any, name: str, call: Callable[[Any, Any], Any], wrong: object
) -> None:
    with pytest.raises(ConfigError, match=f"^{name} is .*{SECONDS}"):
        call(client, wrong)


@pytest.mark.parametrize("wrong", ["5", -1, 0, float("nan"), [5]])
@pytest.mark.parametrize(
    "call",
    [
        lambda client, timeout: client.kv.put("a", "b", timeout=timeout),
        lambda client, timeout: client.kv.put_many({"a": "b"}, timeout=timeout),
        lambda client, timeout: client.kv.get("a", timeout=timeout),
        lambda client, timeout: client.kv.range(timeout=timeout),
        lambda client, timeout: client.kv.transaction().put("a", "b").commit(timeout=timeout),
        lambda client, timeout: client.status(timeout=timeout),
        lambda client, timeout: client.compact(1, timeout=timeout),
        lambda client, timeout: client.disarm(timeout=timeout),
        lambda client, timeout: client.election("a").leader(timeout=timeout),
        lambda client, timeout: client.members.list(timeout=timeout),
    ],
)
def test_the_timeout_of_a_request_must_be_positive(
    client: Any, call: Callable[[Any, Any], Any], wrong: object
) -> None:
    with pytest.raises(ConfigError, match=f"^timeout is .*{SECONDS}"):
        call(client, wrong)


@pytest.mark.parametrize(
    ("expected", "call"),
    [
        # Waiting
        (f"^timeout is '5'; {SECONDS}, or 0", lambda client: client.lock("a", timeout="5")),
        (f"^timeout is '5'; {SECONDS}, or 0", lambda client: client.rlock("a", timeout="5")),
        (f"^timeout is -2; {SECONDS}, or 0", lambda client: client.lock("a").acquire(timeout=-2)),
        (f"^timeout is '5'; {WAIT}, or None", lambda client: client.election("a").campaign(timeout="5")),
        (f"^timeout is '5'; {WAIT}, or None", lambda client: client.watch().next_batch("5")),
        # Whole numbers
        (f"^limit is -1; {WHOLE}", lambda client: client.kv.range(limit=-1)),
        (f"^revision is 1.5; {WHOLE}", lambda client: client.kv.range(revision=1.5)),
        (f"^revision is 'a'; {WHOLE}", lambda client: client.kv.entry("a", revision="a")),
        (f"^revision is None; {WHOLE}", lambda client: client.compact(None)),
        (f"^start_revision is 'b'; {WHOLE}", lambda client: client.watch("a", "b")),
        (f"^version is 'a'; {WHOLE}", lambda client: client.kv.transaction().require("a", version="a")),
        (f"^token is 'a'; {WHOLE}", lambda _: coterie.Fence().check("a")),
        (f"^members is '3'; {WHOLE}", lambda _: coterie.Cluster("3")),
        (f"^quota is '3'; {WHOLE}", lambda _: coterie.Member("a", data_dir="unused", quota="3")),
        # Pairs, addresses and files
        ("^kv is Client.*; it must be the `kv` of a client", lambda client: coterie.Fence(client, "token")),
        ("'ab' is not a tuple \\(key, value\\): give a dict", lambda client: client.kv.put_many(["ab"])),
        ("^address is 7433; it must be 'host:port'", lambda client: client.members.add("b", 7433)),
        ("^listen is 7433; it must be 'host:port'", lambda _: coterie.Member("a", data_dir="d", listen=7433)),
        ("^peers is 'a=b:1'; .* dict", lambda _: coterie.Member("a", data_dir="d", peers="a=b:1")),
        ("^peers is .*; .* dict", lambda _: coterie.Member("a", data_dir="d", peers=["b:1"])),
        (f"{FILES}, not str", lambda _: coterie.connect("coterie://localhost", tls="folder")),
        (f"{FILES}, not 2 values", lambda _: coterie.connect("coterie://localhost", tls=("a", "b"))),
        ("^secret must be bytes, .*, not int", lambda _: coterie.connect("coterie://localhost", secret=12)),
    ],
)
def test_a_wrong_argument_is_named_with_what_is_expected(
    client: Any, expected: str, call: Callable[[Any], Any]
) -> None:
    with pytest.raises(ConfigError, match=expected):
        call(client)


@pytest.mark.parametrize(
    ("address", "why"),
    [
        ("coterie://", "'' is not the address of a server"),
        ("coterie://a:7433, b:7433", "' b:7433' is not"),
        ("coterie://a:99999", "'a:99999' is not"),
        ("coterie://::1", "'::1' is not"),
        ("coterie://a:7433/data?timeout=3", r"'/data\?timeout=3' has no meaning"),
        ("coterie://user:password@a:7433", "members have no user accounts: use `secret` or `tls`"),
    ],
)
def test_the_address_of_a_cluster_is_understood_or_refused(address: str, why: str) -> None:
    with pytest.raises(
        ConfigError, match=f"must have the form coterie://host:port,host:port: {why}"
    ) as caught:
        coterie.connect(address)
    assert "password" not in str(caught.value)


@pytest.mark.parametrize("kind", ["lock", "rlock", "election"])
def test_a_name_must_be_text_or_bytes(client: Any, kind: str) -> None:
    with pytest.raises(TypeError, match=NAME):
        getattr(client, kind)(5)


def test_a_fence_refuses_a_key_that_has_another_use(client: Any) -> None:
    client.kv["color"] = "red"
    with pytest.raises(
        ConfigError, match="the value of the key 'color' is b'red'; it must be a fencing token"
    ):
        coterie.Fence(client.kv, "color").check(1)


def test_a_member_is_given_by_its_number_or_name() -> None:
    with coterie.Cluster(2) as cluster:
        for wrong in (2, -3, "n2", 1.5):
            with pytest.raises(
                ConfigError, match=f"no member is named {wrong!r}; there are n0, n1, or 0 to 1"
            ):
                cluster.stop(wrong)
        cluster.stop(-1)  # as an index of a list
        with pytest.raises(coterie.StoppedError, match="member 1"):
            cluster.stop("n1")


def test_a_data_directory_that_is_a_file_is_named(tmp_path: Path) -> None:
    file = tmp_path / "program.py"
    file.touch()
    for start in (coterie.Cluster, lambda **where: coterie.Member("a", listen="127.0.0.1:0", **where)):
        for wrong in (file, file / "data"):
            with pytest.raises(ConfigError, match=r"^data_dir: .*program\.py is a file, not a directory"):
                start(data_dir=wrong)


@pytest.mark.slow
def test_a_wrong_setting_of_a_member_in_a_child_process_is_raised_by_the_cluster() -> None:
    with pytest.raises(TypeError, match="qouta"):
        coterie.Cluster(1, processes=True, qouta=5)
