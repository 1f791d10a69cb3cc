"""Reading from Redis needs only the right to read, and no read comes from a replica."""

from __future__ import annotations

import pytest
import redis

import coterie
from support.ports import free_ports

# The rules that the manual gives.
READER = "%R~coterie:* +@read +eval +evalsha +select +hello +info"
WRITER = "~coterie:* +@read +@write +eval +evalsha +select +hello +info +ping +time"


@pytest.fixture
def server(servers):
    server = servers("redis")
    server.clear()
    return server


@pytest.fixture
def admin(server):
    with redis.Redis.from_url(server.url) as admin:
        yield admin
        admin.replicaof("NO", "ONE")


@pytest.fixture
def connect(server, admin):
    """A function that connects as a user with the given rules."""

    def connect(name, rules):
        admin.execute_command("ACL", "SETUSER", name, "reset", "on", ">pw", *rules.split())
        return coterie.connect(server.url.replace("//", f"//{name}:pw@") + "/1", timeout=30)

    return connect


@pytest.mark.ci
def test_a_reader_can_make_every_read_and_no_write(connect, admin):
    admin.script_flush()
    with connect("writer", WRITER) as writer, connect("reader", READER) as reader:
        revision = writer.kv.put("color", "red")
        writer.kv.put("large", "x" * 200_000)
        assert reader.kv.get("color") == b"red"
        assert reader.kv.entry("color").mod_revision == revision
        assert [entry.key for entry in reader.kv.range()] == [b"color", b"large"]
        assert reader.kv.count() == 2
        assert reader.kv.transaction().get("color").commit().succeeded
        with reader.watch("color") as watch:
            writer.kv.delete("color")
            assert next(watch).kind == "delete"
        election = writer.election("boss")
        election.campaign("ann")
        assert reader.election("boss").leader().value == b"ann"
        for write in (
            lambda: reader.kv.put("a", "1"),
            lambda: reader.kv.delete("large"),
            reader.lock("job").acquire,
        ):
            with pytest.raises(coterie.AuthError):
                write()
        assert list(reader.kv) == [b"large"]


@pytest.mark.parametrize(
    "rules",
    [
        "~* +@all -@read",
        "~* +@all -@scripting",
        "~other:* +@all",
        "~* +@read +@scripting +select +info -hget",
    ],
)
def test_a_missing_right_is_an_auth_error(connect, rules):
    with connect("user", rules) as client:
        with pytest.raises(coterie.AuthError):
            client.kv.get("color")
        with pytest.raises(coterie.AuthError):
            client.kv.put("color", "red")


READS = {
    "get": lambda client: client.kv.get("color", timeout=0.3),
    "count": lambda client: client.kv.count(timeout=0.3),
    "transaction": lambda client: client.kv.transaction().get("color").commit(timeout=0.3),
}


@pytest.mark.parametrize("rules", [READER, WRITER], ids=["reader", "writer"])
@pytest.mark.parametrize("read", READS)
def test_a_primary_that_became_a_replica_answers_no_read(connect, admin, rules, read):
    with connect("writer", WRITER) as writer, connect("user", rules) as client:
        writer.kv.put("color", "red")
        assert client.kv.get("color") == b"red"
        admin.replicaof("127.0.0.1", free_ports(1)[0])
        with pytest.raises(coterie.UnavailableError):
            READS[read](client)
        admin.replicaof("NO", "ONE")
        assert client.kv.get("color") == b"red"


@pytest.mark.parametrize("rules", [READER, WRITER], ids=["reader", "writer"])
def test_a_watch_takes_no_event_from_a_replica(connect, admin, rules):
    with connect("writer", WRITER) as writer, connect("user", rules) as client:
        revision = writer.kv.put("color", "red")
        assert client.kv.get("color") == b"red"
        admin.replicaof("127.0.0.1", free_ports(1)[0])
        watch = client._core.watch("color", False, revision, False)
        assert watch.next(0.3) == []
        admin.replicaof("NO", "ONE")
        assert len(watch.next(30)) == 1
