"""Addresses are split by one grammar, and shown without their passwords."""

import pytest

from coterie._base.address import Address, join_host_port, split_host_port, without_password
from coterie.exceptions import ConfigError


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("redis://:secret@host:1/0", "redis://***@host:1/0"),
        ("redis://me:se@c/r?e#t x@host", "redis://***@host"),
        ("https://token@host", "https://***@host"),
        ('"redis://:secret@host"', '"redis://***@host"'),
        ("postgresql+psycopg://me:secret@/shop", "postgresql+psycopg://***@/shop"),
        ("me:secret@host:1", "me:***@host:1"),
        ("redis:/:secret@host", "redis:***@host"),
        ("redis://host?password=se@cret&db=1", "redis://host?password=***&db=1"),
        ("redis://host?db=1&ssl_password=se&cret", "redis://host?db=1&ssl_password=***"),
        ("host=a password = 'se cret=\\' x=' user=me", "host=a password = *** user=me"),
        ("Server=a;PWD={se;cret=};UID=me", "Server=a;PWD=***;UID=me"),
        ("host:1,Password=secret", "host:1,Password=***"),
    ],
)
def test_a_password_is_hidden(text, shown):
    assert without_password(text) == without_password(shown) == shown


@pytest.mark.parametrize(
    "text",
    ["", "[::1]:1", "me@example.com", "file:///home/a@b", "local:a@b", "memory:a@b", r"C:\a@b", "/a:b@c"],
)
def test_text_without_a_password_is_shown_whole(text):
    assert without_password(text) == text


@pytest.mark.parametrize(
    ("address", "parts"),
    [("Db_1:80", ("Db_1", 80)), ("[::1]:0", ("::1", 0)), ("[FE80::1%eth0]:65535", ("FE80::1%eth0", 65535))],
)
def test_host_and_port_are_split_and_joined(address, parts):
    assert split_host_port(address) == parts
    assert join_host_port(*parts) == address


@pytest.mark.parametrize(
    "address",
    [
        "",
        ":1",
        "a:",
        "a:65536",
        "a:-1",
        "a:1/",
        "a b:1",
        "u:secret@a:1",
        "::1:1",
        "[a]:1",
        "[::1",
        "[::1]x:1",
    ],
)
def test_anything_else_is_refused(address):
    with pytest.raises(ValueError, match="is not host:port") as caught:
        split_host_port(address, 1)
    assert "secret" not in str(caught.value)


def test_only_a_default_replaces_a_missing_port():
    assert split_host_port("[::1]", 7) == ("::1", 7)
    with pytest.raises(ValueError, match="is not host:port"):
        split_host_port("a")


def test_an_ipv6_address_needs_no_brackets_where_a_port_is_required():
    assert split_host_port("::1:7433") == ("::1", 7433)
    with pytest.raises(ValueError, match="is not host:port"):
        split_host_port("::1")


def test_an_address_lists_several_servers():
    address = Address.of("etcd://me:a%2F@b@[::1],B:2/x/?y", "", 1)
    assert address == ("etcd", ("me", "a/@b"), ["[::1]:1", "B:2"], "/x", "?y")


@pytest.mark.parametrize("url", ["etcd://me:secret/x@a", "etcd://a:b?password=secret", "me:secret@a"])
def test_the_error_for_a_malformed_address_hides_its_password(url):
    with pytest.raises(ConfigError) as caught:
        Address.of(url, "etcd://host", 1)
    assert "secret" not in str(caught.value)
