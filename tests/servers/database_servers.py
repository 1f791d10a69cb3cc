"""Real database servers on free ports of loopback. `make test-servers` installs them."""

from __future__ import annotations

import getpass
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import pytest

from support.ports import free_ports

psycopg = pytest.importorskip("psycopg", reason="`make test-servers` installs it")
PROGRAMS = Path(__file__).parents[2] / ".venv/servers"
# MariaDB's driver is built for each interpreter.
sys.path.append(str(PROGRAMS / sys.implementation.cache_tag))


class Postgres:
    """A PostgreSQL server, which does not run as root."""

    def __init__(self) -> None:
        program = shutil.which(
            "postgres", path=os.pathsep.join([str(PROGRAMS / "postgres/bin"), os.environ["PATH"]])
        )
        if program is None:
            pytest.skip("there is no postgres: `make test-servers` installs it")
        self._programs, self.port = Path(program).resolve().parent, free_ports(1)[0]
        self._folder = Path(tempfile.mkdtemp(prefix="coterie-postgres-"))
        self._owner: dict[str, Any] = {}
        if os.geteuid() == 0:
            self._owner = {"user": "nobody", "group": "nogroup", "extra_groups": []}
            shutil.chown(self._folder, "nobody")
        initdb = [self._programs / "initdb", "-D", self._folder / "data", "-U", "test", "-A", "trust", "-N"]
        subprocess.run(initdb, check=True, stdout=subprocess.DEVNULL, cwd="/", **self._owner)
        self.address = f"host=127.0.0.1 port={self.port} user=test dbname=postgres"
        self.start()
        with self.connect() as connection:
            connection.execute(
                "CREATE TABLE accounts (name text PRIMARY KEY, amount int CHECK (amount >= 0))"
            )
            connection.execute("CREATE TABLE checked (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")

    def start(self) -> None:
        settings = {
            "port": self.port,
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": "",
            "max_prepared_transactions": 50,
        }
        options = [part for name, value in settings.items() for part in ("-c", f"{name}={value}")]
        self._process = subprocess.Popen(
            [self._programs / "postgres", "-D", self._folder / "data", *options],
            stderr=subprocess.DEVNULL,
            cwd="/",
            **self._owner,
        )
        end = time.monotonic() + 60
        while True:
            try:
                self.connect().close()
            except psycopg.OperationalError:
                assert time.monotonic() < end
                time.sleep(0.02)
            else:
                return

    def connect(self) -> Any:
        return psycopg.connect(self.address)

    def amount(self) -> int:
        with self.connect() as connection:
            balance_read: int = connection.execute("SELECT amount FROM accounts").fetchone()[0]
            return balance_read

    def prepared(self) -> int:
        with self.connect() as connection:
            count: int = connection.execute("SELECT count(*) FROM pg_prepared_xacts").fetchone()[0]
            return count

    def kill(self) -> None:
        self._process.send_signal(signal.SIGQUIT)  # an immediate shutdown, as a crash
        self._process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self._folder)


def _start(
    name: str, arguments: list[str], connect: Callable[[], Any], folder: Path
) -> subprocess.Popen[bytes]:
    """Start a server of Debian's, unpacked or installed, and wait until it takes connections."""
    path = [str(PROGRAMS / "unpacked/usr/sbin"), os.environ["PATH"], "/usr/sbin"]
    if (program := shutil.which(name, path=os.pathsep.join(path))) is None:
        pytest.skip(f"there is no {name}: `make test-servers` installs it")
    libraries = os.pathsep.join(map(str, PROGRAMS.glob("unpacked/usr/lib/*-linux-gnu")))
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            [program, *arguments], stderr=log, cwd=folder, env=os.environ | {"LD_LIBRARY_PATH": libraries}
        )
    end = time.monotonic() + 90
    while True:
        try:
            connect().close()
        except Exception:
            if process.poll() is not None or time.monotonic() > end:
                process.kill()
                process.wait()
                pytest.fail(f"{name} does not start: {(folder / 'log').read_text()}")
            time.sleep(0.02)
        else:
            return process


class Pgbouncer:
    """A pgbouncer that offers a database under two aliases, named after their modes of pooling."""

    def __init__(self, behind: Postgres, folder: Path) -> None:
        self._port = free_ports(1)[0]
        target = f"host=127.0.0.1 port={behind.port} dbname=postgres user=test"
        aliases = "".join(f"{mode} = {target} pool_mode={mode}\n" for mode in ("session", "transaction"))
        settings = (
            f"listen_addr = 127.0.0.1\nlisten_port = {self._port}\nunix_socket_dir =\nauth_type = any\n"
        )
        (folder / "pgbouncer.ini").write_text(f"[databases]\n{aliases}[pgbouncer]\n{settings}")
        user = ["--user=nobody"] if os.geteuid() == 0 else []
        self._process = _start(
            "pgbouncer", [*user, "pgbouncer.ini"], lambda: psycopg.connect(self.address("session")), folder
        )

    def address(self, alias: str) -> str:
        return f"host=127.0.0.1 port={self._port} user=test dbname={alias}"

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


class Mariadb:
    """A MariaDB server without accounts, which needs no installation of its system tables."""

    def __init__(self, folder: Path) -> None:
        self._driver = pytest.importorskip("mariadb", reason="`make test-servers` installs it")
        self.port, self._folder = free_ports(1)[0], folder
        (folder / "data/test").mkdir(parents=True)
        self.start()

    def start(self) -> None:
        arguments = ["--no-defaults", f"--user={getpass.getuser()}", f"--datadir={self._folder / 'data'}"]
        arguments += ["--bind-address=127.0.0.1", f"--port={self.port}", "--socket=socket"]
        arguments += ["--skip-grant-tables", "--innodb-log-file-size=4M", "--innodb-buffer-pool-size=16M"]
        self._process = _start("mariadbd", arguments, self.connect, self._folder)

    def connect(self) -> Any:
        return self._driver.connect(host="127.0.0.1", port=self.port, user="test", database="test")

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
