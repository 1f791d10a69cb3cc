"""Programs with members and with clients, each in a process of its own."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import secrets
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import coterie
from coterie._cluster.operations.certificates import LOOPBACK, issue
from coterie._coterie import named_secret
from proxy import Proxy
from records import Records
from support.ports import free_ports
from workload import Plan

PROGRAM = Path(__file__).with_name("program.py")
FAULTY_MACHINE = Path(__file__).parents[1] / "python/cluster/operations/faulty_machine.c"
# Seconds to wait for an answer of a process, because the machine may be busy.
TIMEOUT = 30.0


class EndedError(Exception):
    """A process has ended by itself."""


class Machine:
    """One process: a member with clients in it, or clients alone."""

    def __init__(self, group: Group, name: str, environment: Mapping[str, str] | None = None) -> None:
        self._group, self.name = group, name
        self._environment = dict(os.environ) | dict(environment or {})
        self._process: subprocess.Popen[bytes] | None = None
        self._lives = 0
        self._paused = False
        self._children: list[int] = []

    @property
    def is_member(self) -> bool:
        return self.name in self._group.ports

    @property
    def runs(self) -> bool:
        return self._process is not None

    @property
    def directory(self) -> Path:
        return self._group.directory / self.name

    @property
    def clock_file(self) -> Path:
        """The file with the seconds by which the wall clock is ahead, if the process has `with_faulty_clocks`."""
        return self._group.directory / f"{self.name}.faults" / "clock"

    def start(self) -> None:
        """Start the process, without waiting until it is up."""
        assert self._process is None
        self._lives += 1
        settings = self._group.settings_for(self, f"{self.name}.{self._lives}")
        self._failure = Path(settings["failure"])
        with (self._group.directory / f"{self.name}.errors").open("ab") as errors:
            self._process = subprocess.Popen(
                [sys.executable, str(PROGRAM)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=self._environment,
                start_new_session=True,
            )
        if self.is_member:
            self._group.proxy.own(self._process.pid, self.name)
        self._say(json.dumps(settings))

    def wait_until_up(self) -> None:
        """Wait until the member has started."""
        self._read(TIMEOUT)

    def ask(self, line: str, timeout: float = TIMEOUT) -> Any:
        """Send a line to the process, and return its answer."""
        self._say(line)
        return self._read(timeout)

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        assert self._process is not None
        self._process.kill()
        self._leave()

    def end(self) -> None:
        """End the process in an orderly way."""
        self.ask("end")
        self._leave()

    def pause(self) -> None:
        """Pause the process with SIGSTOP."""
        self.signal(signal.SIGSTOP)
        self._paused = True

    def resume(self) -> None:
        """Resume the process with SIGCONT."""
        self.signal(signal.SIGCONT)
        self._paused = False

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        assert self._process is not None
        self._process.send_signal(number)

    def wipe(self) -> None:
        """Delete everything that the member has on its disk."""
        assert self._process is None
        for path in self.directory.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def fork(self) -> None:
        """Let the process fork a child, which lives on."""
        self._children.append(self.ask(f"fork {os.getpid()}"))

    def check(self) -> None:
        """Raise an error if the process has ended by itself."""
        if self._process is not None and self._process.poll() is not None:
            raise EndedError(f"{self.name} ended with {self._process.returncode}: {self._complaint()}")

    def wait_until_failed(self, timeout: float) -> tuple[str, str]:
        """Wait until the process has ended by itself, and return the name and the text of its error."""
        assert self._process is not None
        self._process.wait(timeout)
        name, complaint = json.loads(self._failure.read_text())
        self._leave()
        return name, complaint

    @property
    def failed(self) -> bool:
        return self._process is not None and self._process.poll() is not None

    def bury(self) -> None:
        """Kill the process and all of its children."""
        if self._process is not None:
            self._process.kill()
            self._leave()
        for child in self._children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)

    def _leave(self) -> None:
        process, self._process = self._process, None
        assert process is not None
        process.wait(TIMEOUT)
        self._group.proxy.disown(process.pid)
        self._paused = False
        for pipe in (process.stdin, process.stdout):
            assert pipe is not None
            with contextlib.suppress(BrokenPipeError):
                pipe.close()

    def _say(self, line: str) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(line.encode() + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            raise self._ended() from None

    def _read(self, timeout: float) -> Any:
        assert self._process is not None
        assert self._process.stdout is not None
        ready, _, _ = select.select([self._process.stdout], [], [], timeout)
        line = self._process.stdout.readline() if ready else b""
        if not line:
            raise self._ended() if ready else TimeoutError(f"{self.name} did not answer")
        return json.loads(line)

    def _ended(self) -> EndedError:
        assert self._process is not None
        status = self._process.wait(TIMEOUT)
        return EndedError(f"{self.name} ended with {status}: {self._complaint()}")

    def _complaint(self) -> str:
        if self._failure.exists():
            return self._failure.read_text()
        return (self._group.directory / f"{self.name}.errors").read_text()[-2000:]


class Group:
    """Members, processes with clients alone, and the network between them.

    Parameters
    ----------
    folder
        The folder for journals and records.
    members, outside
        The number of processes with a member, and of those with clients alone.
    inside, threads
        The number of clients in each member's process, and in each other process.
    settings
        The settings of all members.
    certificates
        Whether members and clients use TLS, with certificates that are made here for both sides.
    operations
        Whether members write audit files, and processes without a member connect as the user ``worker``.
    environments
        Environment variables for the processes of members, by the member's name.
    """

    def __init__(
        self,
        directory: Path,
        *,
        members: int,
        seed: int,
        plan: Plan,
        outside: int = 2,
        inside: int = 1,
        threads: int = 3,
        grace: float | None = 0.03,
        settings: Mapping[str, Any] | None = None,
        certificates: bool = False,
        operations: bool = False,
        environments: Mapping[str, Mapping[str, str]] | None = None,
    ) -> None:
        self.directory, self.seed, self.plan, self.grace = directory, seed, plan, grace
        self._inside, self._threads = inside, threads
        self._settings = dict(settings or {})
        self._operations = operations
        self._tls = _certificates(directory / "certificates") if certificates else None
        self.secret = secrets.token_hex(16)
        self.proxy = Proxy(seed)
        self.ports = dict(zip((f"n{number}" for number in range(members)), free_ports(members), strict=True))
        self._addresses = {
            name: f"127.0.0.1:{self.proxy.serve(name, port)}" for name, port in self.ports.items()
        }
        self.members = [Machine(self, name, (environments or {}).get(name)) for name in self.ports]
        self.outside = [Machine(self, f"outside{number}") for number in range(outside)]
        (directory / "records").mkdir()
        self.records = Records(directory / "records" / "test")

    @property
    def machines(self) -> list[Machine]:
        return [*self.members, *self.outside]

    @property
    def url(self) -> str:
        return "coterie://" + ",".join(self._addresses.values())

    def address(self, machine: Machine) -> str:
        """The address of a member, which leads through the proxy."""
        return self._addresses[machine.name]

    def settings_for(self, machine: Machine, life: str) -> dict[str, Any]:
        """The settings that a process reads from the first line of its input."""
        member = None
        if machine.is_member:
            member = {
                "listen": f"127.0.0.1:{self.ports[machine.name]}",
                "advertise": self._addresses[machine.name],
                "peers": self._addresses,
                "data_dir": str(machine.directory),
                "audit": str(self.directory / f"{machine.name}.audit") if self._operations else None,
                **self._settings,
            }
        is_worker = self._operations and member is None
        return {
            "name": machine.name,
            "life": life,
            "member": member,
            "url": self.url,
            "secret": named_secret("worker", "coterie", self.secret.encode()) if is_worker else self.secret,
            "tls": self._tls,
            "grace": self.grace,
            "clients": self._inside if machine.is_member else self._threads,
            "watches": not machine.is_member,
            "seed": f"{self.seed}.{life}",
            "plan": dataclasses.asdict(self.plan),
            "records": str(self.directory / "records" / life),
            "failure": str(self.directory / f"{life}.failure"),
        }

    def connect(self, timeout: float = TIMEOUT) -> coterie.client.Client:
        """A client in this process."""
        return coterie.connect(
            self.url, secret=self.secret.encode(), tls=self._tls, timeout=timeout, grace=self.grace
        )

    def trust(self) -> list[str]:
        """The options with which a command authenticates."""
        (self.directory / "secret").write_text(self.secret)
        files = zip(("certificate", "key", "authority"), self._tls or (), strict=False)
        return [
            f"--secret-file={self.directory / 'secret'}",
            *(f"--tls-{option}={file}" for option, file in files),
        ]

    def start(self) -> None:
        """Start all processes, and wait until they are up."""
        for machine in self.members:
            machine.start()
        for machine in self.members:
            machine.wait_until_up()
        if self._operations:
            with self.connect() as client:
                client.roles.grant("worker", read="", write="", lock="door")
                client.roles.enable()
        for machine in self.outside:
            machine.start()
        for machine in self.outside:
            machine.wait_until_up()

    def leader(self) -> Machine | None:
        """The leader, according to the members that run and answer."""
        terms: dict[int, Machine] = {}
        for machine in self.members:
            if machine.runs and not machine._paused and not machine.failed:
                try:
                    status = machine.ask("status")
                except EndedError:
                    continue  # the fault that fills the member's disk deals with this
                if status["role"] == "leader":
                    terms[status["term"]] = machine
        return terms[max(terms)] if terms else None

    def kill_members(self) -> None:
        """Send SIGKILL to all members, as nearly at once as possible."""
        running = [machine for machine in self.members if machine.runs]
        for machine in running:
            machine.signal(signal.SIGKILL)
        for machine in running:
            machine.kill()

    def check(self) -> None:
        """Raise an error if a process has ended by itself."""
        for machine in self.machines:
            machine.check()

    def write(self) -> float:
        """Wait until a write is acknowledged, and return how many seconds that took."""
        begun = time.monotonic()
        key = f"log/test/{time.monotonic_ns()}"
        with self.connect() as client, self.records.operation("test", "put", key=key, value=key) as recording:
            client.kv.put(key, key)
            recording.ok()
        took = time.monotonic() - begun
        if recording.outcome != "ok":
            raise TimeoutError(f"no write after {took:.1f} s, though all is well again") from recording.error
        return took

    def close(self) -> None:
        """End all processes and the proxy."""
        for machine in self.machines:
            machine.bury()
        self.proxy.close()


def with_faulty_clocks(directory: Path, members: int) -> dict[str, dict[str, str]]:
    """Return the environments in which the members of a `Group` obey their `Machine.clock_file`."""
    library = directory / "faulty_machine.so"
    subprocess.run(
        [shutil.which("cc") or "cc", "-shared", "-fPIC", "-o", library, FAULTY_MACHINE, "-ldl"], check=True
    )
    environments = {}
    for number in range(members):
        (faults := directory / f"n{number}.faults").mkdir()
        environments[f"n{number}"] = {"LD_PRELOAD": str(library), "FAULTY_MACHINE": str(faults)}
    return environments


def _certificates(directory: Path) -> tuple[str, str, str]:
    """One certificate for all members and clients, its key, and the authority."""
    certificate, key, authority = issue(directory, "all", LOOPBACK)
    return str(certificate), str(key), str(authority)
