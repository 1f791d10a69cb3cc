"""Real servers, on free ports of loopback, that end with the tests. `make test-servers` installs them."""

from __future__ import annotations

import base64
import contextlib
import gc
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

import pytest
import redis
import urllib3
from cluster_servers import DaskServer, RayServer
from kazoo.client import KazooClient
from kazoo.handlers.threading import KazooTimeoutError

from coterie._distributed.engines import open_engine
from proxy import Proxy
from support.actors.simulation import nothing_is_saved, pytest_pyfunc_call, summaries  # noqa: F401 - for pytest
from support.consoles import pytest_configure  # noqa: F401 - a hook
from support.ports import free_ports
from support.waiting import suspend

# Where `make test-servers` puts programs.
PROGRAMS = Path(__file__).parents[2] / ".venv/servers"


def free_port() -> int:
    """A port that no process uses."""
    return free_ports(1)[0]


def pytest_collection_finish() -> None:
    """Hide what the tests have imported from the garbage collector, during whose long visit a lease would expire."""
    gc.freeze()


@pytest.fixture
def any_port() -> Callable[[], int]:
    """A function that finds free ports, for tests that start servers of their own."""
    return free_port


class Server:
    """A server for addresses with `scheme`, which keeps its data in a folder."""

    scheme, program = "", ""

    def __init__(
        self, directory: Path, certificates: Path | None = None, options: Sequence[str] = ()
    ) -> None:
        #: More options for the next start of Redis, or of ZooKeeper's Java process.
        self.options = options
        path = [PROGRAMS / "bin", PROGRAMS / "unpacked/usr/bin", os.environ["PATH"]]
        program = shutil.which(self.program, path=os.pathsep.join(map(str, path)))
        if program is None:
            pytest.skip(f"there is no {self.program}: `make test-servers` installs it")
        self._program, self._directory, self._port = program, directory, free_port()
        self.url = f"{self.scheme}://127.0.0.1:{self._port}"
        # With certificates, the server has a second port for TLS.
        self._certificates, self._tls_port = certificates, free_port()
        self.tls_url = f"{self.scheme}s://127.0.0.1:{self._tls_port}"
        self.start()

    def _command(self) -> list[str]:
        raise NotImplementedError

    def _answers(self) -> bool:
        raise NotImplementedError

    def start(self, *, waits: bool = True) -> None:
        """Start the server, with the data that it had, and by default wait until it answers."""
        self._process = subprocess.Popen(
            [self._program, *self._command()], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        until = time.monotonic() + 90  # on a busy machine
        while waits and not self._answers():
            if time.monotonic() > until:
                self.stop()
                pytest.fail("the server does not start")
            time.sleep(0.02)

    def stop(self) -> None:
        """End the server."""
        self._process.kill()
        self._process.wait()

    def end(self) -> None:
        """Let the server shut down in order."""
        self._process.terminate()
        self._process.wait()

    def lose_data(self) -> None:
        """Restart the server without the data that it had, while its clients stay."""
        self.stop()
        for each in self._directory.iterdir():
            if each.is_dir():
                shutil.rmtree(each)
        self.start()

    def pause(self) -> None:
        """Stop the server, which keeps its connections and says nothing."""
        suspend(self._process.pid)

    def resume(self) -> None:
        """Let a paused server go on."""
        self._process.send_signal(signal.SIGCONT)

    def behind(self, proxy: Proxy) -> str:
        """The address of the server through a proxy."""
        return f"{self.scheme}://127.0.0.1:{proxy.serve(self.scheme, self._port)}"

    def clear(self) -> None:
        """Delete all data."""
        raise NotImplementedError

    def delete(self, key: bytes) -> None:
        """Delete a key directly, without the knowledge of Coterie's clients."""
        raise NotImplementedError

    def cut(self) -> None:
        """End all connections of clients."""
        raise NotImplementedError

    def left(self) -> list[Any]:
        """What the server stores for locks: nothing if no client holds a lock."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


class Redis(Server):
    """A Redis server, which writes each change to its disk."""

    scheme, program = "redis", "redis-server"

    def _command(self) -> list[str]:
        self._client = redis.Redis(port=self._port)
        options = {"port": self._port, "bind": "127.0.0.1", "save": "", "dir": self._directory}
        options |= {"appendonly": "yes", "appendfsync": "always"}
        if self._certificates:
            options |= {
                "tls-port": self._tls_port,
                "tls-cert-file": self._certificates / "server.pem",
                "tls-key-file": self._certificates / "server-key.pem",
                "tls-ca-cert-file": self._certificates / "authority.pem",
            }
        return [
            *(part for name, value in options.items() for part in (f"--{name}", f"{value}")),
            *self.options,
        ]

    def _answers(self) -> bool:
        try:
            return bool(self._client.ping())
        except (redis.ConnectionError, redis.BusyLoadingError):
            return False

    def clear(self) -> None:
        self._client.flushall()

    def delete(self, key: bytes) -> None:
        assert self._client.delete(key)

    def cut(self) -> None:
        self._client.client_kill_filter(_type="normal", skipme=True)

    def left(self) -> list[Any]:
        return list(self._client.keys("coterie:lock:*"))


class Etcd(Server):
    """An etcd cluster with one member."""

    scheme, program = "etcd", "etcd"

    def _command(self) -> list[str]:
        clients, peers = f"http://127.0.0.1:{self._port}", f"http://127.0.0.1:{free_port()}"
        if self._certificates:
            clients += f",https://127.0.0.1:{self._tls_port}"
        options = {
            "data-dir": self._directory / "etcd",
            "listen-client-urls": clients,
            "advertise-client-urls": clients,
            "listen-peer-urls": peers,
            "initial-advertise-peer-urls": peers,
            "initial-cluster": f"default={peers}",
            "log-level": "error",
        }
        if self._certificates:
            options |= {
                "cert-file": self._certificates / "server.pem",
                "key-file": self._certificates / "server-key.pem",
                "trusted-ca-file": self._certificates / "authority.pem",
                "client-cert-auth": "true",
            }
        return [f"--{name}={value}" for name, value in options.items()]

    def ask(self, path: str, question: dict[str, Any], **options: Any) -> Any:
        """Send a request to etcd's JSON gateway, and return the answer."""
        return urllib3.request(
            "POST", f"http://127.0.0.1:{self._port}/v3/{path}", json=question, retries=False, **options
        ).json()

    def _answers(self) -> bool:
        try:
            return "kvs" not in self.ask("kv/range", {"key": "AA=="}, timeout=1) and self._leads()
        except urllib3.exceptions.HTTPError:
            return False

    def _leads(self) -> bool:
        return "leader" in self.ask("maintenance/status", {})

    def clear(self) -> None:
        self.lose_data()

    def delete(self, key: bytes) -> None:
        assert self.ask("kv/deleterange", {"key": base64.b64encode(key).decode()})["deleted"] == "1"

    def cut(self) -> None:
        self.stop()
        self.start()

    def left(self) -> list[Any]:
        keys = self.ask("kv/range", {"key": "AA==", "range_end": "AA==", "keys_only": True}).get("kvs", [])
        leases: list[Any] = self.ask("lease/leases", {}).get("leases", [])
        return keys + leases


class Zookeeper(Server):
    """A single ZooKeeper server, in a Java process."""

    scheme, program, main = "zookeeper", "java", "ZooKeeperServerMain"

    def _more_settings(self) -> dict[str, Any]:
        return {}

    def _command(self) -> list[str]:
        directories = [PROGRAMS / "unpacked/usr/share/java", Path("/usr/share/java")]
        jars = next((directory for directory in directories if (directory / "zookeeper.jar").exists()), None)
        if jars is None:
            pytest.skip("there is no zookeeper.jar: `make test-servers` installs it")
        settings = {
            "dataDir": self._directory / "zookeeper",
            "clientPort": self._port,
            "clientPortAddress": "127.0.0.1",
            "tickTime": 250,
            "maxSessionTimeout": 60_000,
            "admin.enableServer": "false",
            **self._more_settings(),
        }
        if self._certificates:
            pair = self._directory / "server.pem"
            pair.write_text(
                "".join((self._certificates / name).read_text() for name in ("server-key.pem", "server.pem"))
            )
            settings |= {
                "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
                "secureClientPort": self._tls_port,
                "secureClientPortAddress": "127.0.0.1",
                "ssl.keyStore.location": pair,
                "ssl.trustStore.location": self._certificates / "authority.pem",
            }
        config = self._directory / "zoo.cfg"
        config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        names = "zookeeper zookeeper-jute slf4j-api slf4j-nop netty-* commons-cli metrics-core snappy-java"
        paths = [str(path) for name in names.split() for path in jars.glob(f"{name}.jar")]
        server = f"org.apache.zookeeper.server.{self.main}"
        quick = ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]  # to start, not to run
        return [
            *quick,
            "-Dzookeeper.enforceQuota=true",
            *self.options,
            "-cp",
            os.pathsep.join(paths),
            server,
            str(config),
        ]

    def _ask(self, call: Callable[[KazooClient], Any]) -> Any:
        client = KazooClient(f"127.0.0.1:{self._port}", timeout=10)
        try:
            client.start(10)
            return call(client)
        finally:
            client.stop()
            client.close()

    def _answers(self) -> bool:
        try:
            return bool(self._ask(lambda client: client.exists("/")))
        except KazooTimeoutError:
            return False

    def clear(self) -> None:
        self._ask(lambda client: client.delete("/coterie", recursive=True))

    def delete(self, key: bytes) -> None:
        self._ask(lambda client: client.delete(key.decode()))

    def cut(self) -> None:
        self.stop()
        self.start()

    def left(self) -> list[Any]:
        return list(self._ask(lambda client: client.get_children("/coterie/locks")))


class ZookeeperPeer(Zookeeper):
    """One of three servers. The third one reaches the second through a proxy."""

    main = "quorum.QuorumPeerMain"

    def __init__(self, directory: Path, number: int, peers: list[tuple[int, int]]) -> None:
        self._number, self._peers = number, peers
        (directory / "zookeeper").mkdir(parents=True)
        (directory / "zookeeper/myid").write_text(str(number))
        super().__init__(directory)

    def _more_settings(self) -> dict[str, Any]:
        servers = {f"server.{n + 1}": f"127.0.0.1:{at}:{vote}" for n, (at, vote) in enumerate(self._peers)}
        return servers | {"tickTime": 1000, "initLimit": 60, "syncLimit": 60}

    def _answers(self) -> bool:
        # The first server answers only when there is a second one.
        return self._number == 1 or super()._answers()


@pytest.fixture
def ensemble(tmp_path: Path, proxy: Proxy) -> Iterator[list[Server]]:
    """Three ZooKeeper servers, of which the second leads. What it says to the third goes through the proxy."""
    peers = [(free_port(), free_port()) for _ in range(3)]
    detour = [peers[0], (proxy.serve("leader", peers[1][0]), peers[1][1]), peers[2]]
    with contextlib.ExitStack() as running:
        yield [
            running.enter_context(
                ZookeeperPeer(tmp_path / f"{number}", number, detour if number == 3 else peers)
            )
            for number in (1, 2, 3)
        ]


KINDS: dict[str, Callable[..., Server]] = {"redis": Redis, "etcd": Etcd, "zookeeper": Zookeeper}


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Server]]:
    """A function that returns the server of a kind, which all tests of a file share."""
    started: dict[str, Server] = {}

    def server(kind: str) -> Server:
        if kind not in started:
            started[kind] = KINDS[kind](tmp_path_factory.mktemp(kind))
        return started[kind]

    yield server
    for each in started.values():
        each.stop()


@pytest.fixture(params=KINDS)
def server(request: pytest.FixtureRequest, servers: Callable[[str], Server]) -> Server:
    """A server of each kind in turn."""
    return servers(request.param)


@pytest.fixture(params=KINDS)
def kinds(request: pytest.FixtureRequest) -> Callable[..., Server]:
    """The class of each kind of server in turn."""
    return KINDS[request.param]


@pytest.fixture
def kind_of() -> Callable[[str], Callable[..., Server]]:
    """A function that returns the class of a kind of server."""
    return KINDS.__getitem__


@pytest.fixture(params=KINDS)
def mortal(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    """A server of each kind in turn, which the test may stop."""
    with KINDS[request.param](tmp_path) as server:
        yield server


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    """A network that delays, cuts and falls silent."""
    proxy = Proxy(0)
    yield proxy
    proxy.close()


@pytest.fixture(scope="session")
def dask_address() -> Iterator[str]:
    """The address of a Dask cluster with two worker processes, which all tests share."""
    with DaskServer() as server:
        yield server.address


@pytest.fixture(scope="session")
def ray_server() -> Iterator[RayServer]:
    """A Ray cluster with two CPUs, which all tests share."""
    pytest.importorskip("ray")
    with RayServer() as server:
        yield server


@pytest.fixture(scope="module")
def ray_address(ray_server: RayServer) -> Iterator[str]:
    """The address of that cluster. A process has one connection to Ray, so it is closed after each file."""
    with contextlib.closing(open_engine(ray_server.address)):  # type: ignore[type-var]
        yield ray_server.address


@pytest.fixture(scope="module", params=["dask", pytest.param("ray", marks=pytest.mark.alone)])
def cluster_address(request: pytest.FixtureRequest) -> str:
    """The address of each of these clusters in turn."""
    return str(request.getfixturevalue(f"{request.param}_address"))
