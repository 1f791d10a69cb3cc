"""Restored members form a new cluster together, and a restored directory joins no other one."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.__main__ import main
from coterie._member.ports import free_ports

sys.path.append(str(Path(__file__).parent))  # tests are files, not a package
from waiting import TIMEOUT, eventually

SECRET = b"s" * 32


class Restores:
    """A backup with one key, and the members that begin with it."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack = directory, stack
        self.peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
        with coterie.Member("old", listen="127.0.0.1:0", data_dir=directory / "old", secret=SECRET) as old:
            old.kv["saved"] = "1"
        self.back_up()

    def back_up(self) -> None:
        assert main(["backup", str(self.directory / "old"), str(self.directory / "backup")]) == 0

    def restore(self, names: str, *options: str) -> None:
        peers = ",".join(f"{name}={address}" for name, address in self.peers.items())
        for name in names:
            shutil.rmtree(self.directory / name, ignore_errors=True)
            words = ["--data-dir", str(self.directory / name), "--name", name, "--peers", peers, *options]
            assert main(["restore", str(self.directory / "backup"), *words]) == 0

    def start(self, name: str, **settings: Any) -> coterie.Member:
        settings = {"listen": self.peers.get(name, "127.0.0.1:0"), "secret": SECRET} | settings
        member = coterie.Member(name, data_dir=self.directory / name, timeout=TIMEOUT, **settings)
        self._stack.callback(member.close)
        return member


@pytest.fixture
def restores(tmp_path: Path) -> Iterator[Restores]:
    with ExitStack() as stack:
        yield Restores(tmp_path, stack)


def assert_refused(restores: Restores, name: str) -> None:
    with pytest.raises(coterie.CoterieError, match=r"is a member of the cluster already.*empty folder"):
        eventually(restores.start(name)._raise_if_failed)


def test_a_member_that_is_restored_again_does_not_take_its_old_place(restores: Restores) -> None:
    restores.restore("abc")
    a, b, c = map(restores.start, "abc")
    assert c.kv["saved"] == b"1"
    c.close()
    a.kv["acknowledged"] = "1"
    a.close()
    b.close()
    restores.restore("b")
    c = restores.start("c")
    assert_refused(restores, "b")
    restores.start("a")
    assert c.kv["acknowledged"] == b"1"


def test_a_directory_of_an_earlier_restore_does_not_join_a_later_one(restores: Restores) -> None:
    restores.restore("abc")
    members = [*map(restores.start, "abc")]
    members[2].kv["first"] = "1"
    for member in members:
        member.close()
    restores.restore("ab")
    left = restores.start("c")
    for name in "ab":
        assert_refused(restores, name)
    left.close()
    restores.restore("abc")
    assert [entry.key for entry in [*map(restores.start, "abc")][2].kv.range()] == [b"saved"]


@pytest.mark.parametrize(("odd", "options"), [("c", ["--above", "77"]), ("a", None), ("b", None)])
def test_members_that_begin_with_different_data_form_no_cluster_until_that_is_corrected(
    restores: Restores, caplog: pytest.LogCaptureFixture, odd: str, options: list[str] | None
) -> None:
    restores.restore("abc".replace(odd, ""))
    if options:
        restores.restore(odd, *options)
    members = {name: restores.start(name, peers=restores.peers) for name in "abc"}
    eventually(lambda: caplog.text.count("begins with other data") >= 4)
    members[odd].close()
    restores.restore(odd)
    assert restores.start(odd).kv["saved"] == b"1"


def test_a_restored_cluster_takes_a_new_member_only_with_an_empty_directory(restores: Restores) -> None:
    restores.restore("abc")
    a, _, c = map(restores.start, "abc")
    assert c.kv["saved"] == b"1"
    c.close()
    a.members.remove("c")
    restores.restore("c")
    c = restores.start("c")
    with pytest.raises(coterie.CoterieError, match="has a restored folder"):
        a.members.add("c", c.address)
    c.close()
    shutil.rmtree(restores.directory / "c")
    c = restores.start("c", peers=restores.peers)
    a.members.add("c", c.address)
    a.members.promote("c")
    assert c.kv["saved"] == b"1"
    assert {member.name for member in c.members} == {"a", "b", "c"}


def test_members_with_certificates_form_a_cluster_from_a_backup_with_roles(restores: Restores) -> None:
    directory = restores.directory
    with coterie.Member("old", listen="127.0.0.1:0", data_dir=directory / "old", secret=SECRET) as old:
        old.roles.grant("ann", read="")
        old.roles.enable()
    restores.back_up()
    restores.restore("abc")
    assert main(["certs", str(directory / "tls"), *(f"{name}=127.0.0.1" for name in "abc")]) == 0
    files = {name: (f"{name}.pem", f"{name}-key.pem", "authority.pem") for name in "abc"}
    members = [
        restores.start(name, tls=tuple(directory / "tls" / it for it in files[name])) for name in "abc"
    ]
    assert [member.kv["saved"] for member in members] == [b"1"] * 3
