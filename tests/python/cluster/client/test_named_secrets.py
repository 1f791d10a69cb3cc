"""A named secret works only while roles are on."""

from __future__ import annotations

import pytest

import coterie
from coterie import _coterie
from coterie.__main__ import main
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.operations.certificates import issue
from coterie.client import Client
from support.waiting import TIMEOUT

pytestmark = pytest.mark.slow

REFUSAL = '"ann" has a named secret, and roles are off.*coterie roles enable'


@pytest.fixture(scope="module")
def cluster():
    with coterie.Cluster(3, timeout=TIMEOUT) as cluster:
        yield cluster


@pytest.fixture
def admin(cluster):
    with cluster.connect(timeout=TIMEOUT) as client:
        client.roles.disable()
        client.roles.grant("ann", read="public/", write="public/")
        yield client


@pytest.fixture
def secret(cluster):
    return _coterie.named_secret("ann", "coterie", cluster.secret).encode()


@pytest.fixture
def ann(cluster, secret):
    with coterie.connect(cluster.url, secret=secret, timeout=TIMEOUT) as client:
        yield client


def test_every_request_is_refused_while_roles_are_off(admin, ann):
    before = admin.status().revision
    for request in (
        lambda: ann.kv.get("private"),
        lambda: ann.kv.put("public/1", "x"),
        lambda: ann.lock("door").acquire(),
        lambda: ann.watch("").next_batch(TIMEOUT),
        lambda: ann.roles.grant("ann", administer=True),
        lambda: ann.members.remove("n0"),
    ):
        with pytest.raises(coterie.AuthError, match=REFUSAL):
            request()
    assert admin.status().revision == before


def test_every_member_accepts_it_as_soon_as_roles_are_on(admin, secret):
    dialer = Dialer(TIMEOUT, "coterie", secret, None)
    for member in admin.members:
        with Client(member.address, dialer.open_member(member.address), TIMEOUT) as ann:
            for _ in range(5):
                admin.roles.enable()
                assert ann.kv.get("public/none") is None
                admin.roles.disable()
                with pytest.raises(coterie.AuthError, match=REFUSAL):
                    ann.kv.get("private")


def test_an_open_watch_ends_when_roles_are_turned_off(admin, ann):
    admin.roles.enable()
    with ann.watch(key="public/1") as watch:
        admin.kv["public/1"] = "on"
        assert watch.next_batch(TIMEOUT)
        admin.roles.disable()
        admin.kv["public/1"] = "off"
        with pytest.raises(coterie.AuthError, match=REFUSAL):
            watch.next_batch(TIMEOUT)


def test_an_administrator_with_a_named_secret_can_turn_roles_off(cluster, admin, tmp_path):
    admin.roles.grant("ops", administer=True)
    admin.roles.enable()
    (tmp_path / "ops").write_text(_coterie.named_secret("ops", "coterie", cluster.secret))
    assert main(["roles", cluster.url, "disable", "--secret-file", str(tmp_path / "ops")]) == 0
    assert not admin.roles.is_enabled()


def test_a_certificate_with_a_name_needs_no_roles(tmp_path):
    own, anns = (issue(tmp_path, name, ("127.0.0.1",)) for name in ("a", "ann"))
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data", tls=own) as member,
        coterie.connect(member.url, tls=anns, timeout=TIMEOUT) as ann,
    ):
        ann.kv["key"] = "value"
        assert member.kv["key"] == b"value"
