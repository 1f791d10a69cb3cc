"""A request that etcd did not apply is sent again, and a write that it may have applied never is."""

from __future__ import annotations

import contextlib
import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import urllib3

import coterie
from support.ports import free_ports
from support.waiting import eventually

# The codes and texts are those in the source of etcd and of its Raft library.
NOT_APPLIED = [
    (2, "raft proposal dropped"),
    (2, "not a primary lessor"),
    (2, "etcdserver: too many requests"),
    (8, "etcdserver: too many requests"),
    (9, "etcdserver: not leader"),
    (9, "etcdserver: not capable"),
    (9, "etcdserver: rpc not supported for learner"),
    (14, "etcdserver: rpc not supported for learner"),
    (14, "etcdserver: no leader"),
    (14, "etcdserver: leader changed"),
    (14, "etcdserver: unhealthy cluster"),
    (14, "etcdserver: request timed out, waiting for the applied index took too long"),
    (16, "etcdserver: invalid auth token"),
    (3, "etcdserver: revision of auth store is old"),
]
POSSIBLY_APPLIED = [
    (1, "etcdserver: request canceled"),
    (1, "grpc: the client connection is closing"),
    (2, "raft: stopped"),
    (2, "context deadline exceeded"),
    (4, "context deadline exceeded"),
    (13, "an error that a later release adds"),
    (14, "etcdserver: server stopped"),
    (14, "etcdserver: request timed out"),
    (14, "etcdserver: request timed out, possibly due to previous leader failure"),
    (14, "etcdserver: request timed out, possibly due to connection lost"),
]
REFUSED = [
    (3, "etcdserver: key is not provided", coterie.RequestError),
    (3, "etcdserver: request is too large", coterie.RequestError),
    (5, "etcdserver: requested lease not found", coterie.RequestError),
    (8, "grpc: received message larger than max (3000000 vs. 2097152)", coterie.RequestError),
    (9, "etcdserver: authentication is not enabled", coterie.RequestError),
    (11, "etcdserver: mvcc: required revision is a future revision", coterie.RequestError),
    (15, "etcdserver: corrupt cluster", coterie.RequestError),
    (3, "etcdserver: user name is empty", coterie.AuthError),
    (3, "etcdserver: authentication failed, invalid user ID or password", coterie.AuthError),
    (7, "etcdserver: permission denied", coterie.AuthError),
    (8, "etcdserver: mvcc: database space exceeded", coterie.QuotaError),
]


class Gateway(BaseHTTPRequestHandler):
    """Answers with the server's `statuses` first, and then with success. An empty transaction always succeeds."""

    def do_POST(self):
        question = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer = {"header": {"revision": "7"}, "token": "a"}
        if question:
            self.server.paths.append(self.path)
            if self.server.statuses:
                answer = dict(zip(("code", "message"), self.server.statuses.pop(), strict=True))
        self.send_response(500 if "code" in answer else 200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def gateway():
    with ThreadingHTTPServer(("127.0.0.1", 0), Gateway) as server:
        server.statuses = []
        server.paths = []
        server.url = f"etcd://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.ci
@pytest.mark.parametrize("status", NOT_APPLIED, ids=str)
def test_a_write_that_was_not_applied_is_sent_again(gateway, status):
    gateway.statuses.append(status)
    with coterie.connect(gateway.url, timeout=30) as client:
        assert client.kv.put("a", "1") == 7
    assert len(gateway.paths) == 2


@pytest.mark.ci
@pytest.mark.parametrize("status", POSSIBLY_APPLIED, ids=str)
def test_only_a_read_is_sent_again_if_the_outcome_is_unknown(gateway, status):
    gateway.statuses += [status, status]
    with coterie.connect(gateway.url, timeout=30) as client:
        with pytest.raises(coterie.UnknownOutcomeError):
            client.kv.put("a", "1")
        assert client.kv.get("a") is None
    assert gateway.paths == ["/v3/kv/txn", "/v3/kv/range", "/v3/kv/range"]


@pytest.mark.parametrize(("code", "message", "error"), REFUSED)
def test_a_refusal_is_raised_at_once(gateway, code, message, error):
    gateway.statuses += [(code, message)] * 3
    with coterie.connect(gateway.url, timeout=30) as client, pytest.raises(error) as raised:
        client.kv.put("a", "1")
    assert not isinstance(raised.value, coterie.OverloadedError)
    # A user may have the right to write but not to read, so the write is tried again without its previous entry.
    assert len(gateway.paths) == (2 if error is coterie.AuthError else 1)


def test_a_member_that_stays_overloaded_says_so(gateway):
    gateway.statuses += [(2, "etcdserver: too many requests")] * 1000
    with coterie.connect(gateway.url, timeout=30) as client:
        core = client._core
        # Give each attempt enough time, so that the last one does not end in silence on a busy machine.
        with pytest.raises(coterie.OverloadedError):
            core.ask(
                lambda _: core._post("kv/put", {"key": "YQ=="}, 30, core._members[0], {}), 0.2, changes=True
            )


def test_a_login_that_times_out_does_not_make_a_write_unknown(gateway):
    with coterie.connect(gateway.url.replace("//", "//ann:pw@"), timeout=30) as client:
        client.kv.get("a")
        gateway.statuses += [(14, "etcdserver: request timed out"), (16, "etcdserver: invalid auth token")]
        assert client.kv.put("a", "1") == 7


@pytest.fixture
def start_member(kind_of, tmp_path):
    """A function that starts a member of a cluster with the given peer URLs, without waiting for it."""

    class Member(kind_of("etcd")):
        def __init__(self, name, peers, state):
            self._settings = {
                "name": name,
                "listen-peer-urls": peers[name],
                "initial-advertise-peer-urls": peers[name],
                "initial-cluster": ",".join(f"{each}={url}" for each, url in peers.items()),
                "initial-cluster-state": state,
            }
            super().__init__(tmp_path / name)

        def start(self):
            # The last value of an option counts.
            options = [*self._command(), *(f"--{name}={value}" for name, value in self._settings.items())]
            self._process = subprocess.Popen([self._program, *options], stderr=subprocess.DEVNULL)

        def status(self):
            with contextlib.suppress(urllib3.exceptions.HTTPError):
                return self.ask("maintenance/status", {}, timeout=5)
            return {}

        def leads(self):
            status = self.status()
            return "leader" in status and status["leader"] == status["header"]["member_id"]

    with contextlib.ExitStack() as running:
        yield lambda name, peers, state="new": running.enter_context(Member(name, peers, state))


def peer_urls(names):
    return {
        name: f"http://127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)
    }


def test_writes_wait_for_a_handover_and_have_no_effect_without_a_leader(start_member):
    peers = peer_urls("abc")
    members = [start_member(name, peers) for name in peers]
    eventually(lambda: all("leader" in each.status() for each in members))
    eventually(lambda: any(each.leads() for each in members))
    leader = next(each for each in members if each.leads())
    target, third = (each for each in members if each is not leader)
    handover = {"targetID": target.status()["header"]["member_id"]}
    # The leader drops all proposals for one election timeout, while it waits for a target that never takes over.
    target.stop()
    with coterie.connect(leader.url, timeout=30) as client, ThreadPoolExecutor(1) as thread:
        client.kv.put("count", "")
        asking = thread.submit(leader.ask, "maintenance/transfer-leadership", handover, timeout=3)
        count = 1
        while not asking.done():
            client.kv.put("count", "")
            count += 1
        assert client._core.troubles > 0
        assert client.kv.entry("count").version == count
        third.stop()
        eventually(lambda: "leader" not in leader.status())
        with pytest.raises(coterie.UnavailableError):
            client.kv.put("count", "", timeout=1)


def test_requests_and_watches_move_on_from_a_learner(start_member):
    peers = peer_urls("ab")
    voter = start_member("a", {"a": peers["a"]})
    eventually(voter.leads)
    eventually(
        lambda: "member" in voter.ask("cluster/member/add", {"peerURLs": [peers["b"]], "isLearner": True})
    )
    learner = start_member("b", peers, "existing")
    eventually(lambda: learner.status().get("isLearner"))
    url = f"{learner.url},{voter.url.removeprefix('etcd://')}"
    with coterie.connect(url, timeout=30) as writer, coterie.connect(url, timeout=30) as reader:
        revision = writer.kv.put("a", "1")
        with reader.watch("a", start_revision=revision) as watch:
            assert next(watch).value == b"1"
