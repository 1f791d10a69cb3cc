"""Clusters of Dask and Ray on loopback, whose workers share neither the working nor the temporary directory with the tests."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path
from typing import Self

import psutil

from coterie._base.ports import free_ports
from coterie._distributed import clusters
from support.waiting import eventually


def meet(directory: Path, *_: object, count: int = 2) -> int:
    """Return the id of this process as soon as `count` calls with this directory run at the same time."""
    (directory / uuid.uuid4().hex).touch()
    eventually(lambda: len(list(directory.iterdir())) >= count)
    return os.getpid()


class ClusterServer:
    """The processes of a cluster at `address`. They can import the modules of the tests."""

    address: str

    def __init__(self) -> None:
        # A short path, because Ray keeps sockets there.
        self.directory = Path(tempfile.mkdtemp(prefix="c"))
        self._processes: list[subprocess.Popen[bytes]] = []

    def _run(self, *arguments: str, **variables: str) -> subprocess.Popen[bytes]:
        own = tempfile.mkdtemp(prefix="", dir=self.directory)
        paths = os.pathsep.join(path for path in sys.path if Path(path).is_absolute())
        with (self.directory / "output").open("ab") as output:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=own,
                env=os.environ | {"TMPDIR": own, "PYTHONPATH": paths} | variables,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def _wait_for_port(self, port: int) -> None:
        until = time.monotonic() + 90  # on a busy machine
        while True:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                return
            if time.monotonic() > until or self._processes[0].poll() is not None:
                self.stop()
                raise RuntimeError(f"the cluster does not start:\n{self._output()}")
            time.sleep(0.05)

    def _output(self) -> str:
        return (self.directory / "output").read_text()

    def stop(self) -> None:
        """End all processes."""
        while self._processes:
            process = self._processes.pop()
            # Ray takes half a minute to end in order, and its workers are in process groups of their own.
            with contextlib.suppress(psutil.NoSuchProcess):
                for child in psutil.Process(process.pid).children(recursive=True):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        child.kill()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for cluster in list(clusters.kept.values()):
            if getattr(cluster, "address", None) == self.address.replace("dask:", "tcp:"):
                cluster.close()
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)


class DaskServer(ClusterServer):
    """A scheduler that cannot import Coterie, and workers with one thread, which are restarted when they die."""

    def __init__(self, workers: int = 2) -> None:
        super().__init__()
        self._port = free_ports(1)[0]
        self.address = f"dask://127.0.0.1:{self._port}"
        self.start(workers)

    def start(self, workers: int) -> None:
        """Start the scheduler, and wait for that many workers."""
        import distributed  # noqa: PLC0415 - it loads slowly

        program = "import sys; sys.modules['coterie'] = None; from distributed.cli.dask_scheduler import main; main()"
        options = [
            "--host=127.0.0.1",
            f"--port={self._port}",
            "--dashboard-address=127.0.0.1:0",
            "--no-dashboard",
        ]
        self._run("-c", program, *options)
        for _ in range(workers):
            self.add_worker()
        self._wait_for_port(self._port)
        if workers:
            with distributed.Client(f"tcp://127.0.0.1:{self._port}", set_as_default=False) as client:
                client.wait_for_workers(workers, timeout=90)

    def add_worker(self, *options: str, before: str = "pass") -> subprocess.Popen[bytes]:
        """Start a worker with options of ``dask worker``, after the statement `before`."""
        program = f"{before}; from distributed.cli.dask_worker import main; main()"
        usual = ["--host=127.0.0.1", "--dashboard-address=127.0.0.1:0", "--no-dashboard", "--nthreads=1"]
        return self._run("-c", program, f"tcp://127.0.0.1:{self._port}", *usual, "--memory-limit=0", *options)


# Ray 2.61 starts a head only with an access token. The head and its clients take it from the environment.
os.environ.setdefault("RAY_AUTH_TOKEN", secrets.token_hex(32))


class RayServer(ClusterServer):
    """A head with two CPUs."""

    def __init__(self) -> None:
        super().__init__()
        port, client = free_ports(2)
        self.address = f"ray://127.0.0.1:{client}"
        program = f"from coterie._distributed import local_ray; local_ray.serve(2, {port}, {client})"
        # gRPC's fork handlers sometimes crash the process that Ray starts for a new client.
        self._run("-c", program, GRPC_ENABLE_FORK_SUPPORT="0", RAY_TMPDIR=str(self.directory))
        self._wait_for_port(client)

    def _output(self) -> str:
        # If the raylet fails, the head reports only a timeout.
        logs = self.directory.glob("ray/session_latest/logs/raylet.err")
        return super()._output() + "".join(log.read_text() for log in logs)


def traffic() -> int:
    """Return the bytes that the open TCP connections of this process have sent and received. It needs Linux."""
    total = 0
    for connection in psutil.Process().net_connections("tcp"):
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(connection.fd)) as copy:
            # These are `tcpi_bytes_acked` and `tcpi_bytes_received` of `struct tcp_info`.
            total += sum(
                struct.unpack_from("QQ", copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136), 120)
            )
    return total
