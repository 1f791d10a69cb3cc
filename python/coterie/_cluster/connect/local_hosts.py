"""Runs the member of a ``local:`` directory in one of the processes that have a client of it."""

from __future__ import annotations

import errno
import logging
import os
import socket
import time
import weakref
from collections.abc import Callable
from typing import Protocol

from coterie import _coterie
from coterie._base.durable import make_directories, write_durably
from coterie._base.exits import last_at_exit
from coterie._base.ports import free_ports
from coterie._base.system import at_fork, ownership
from coterie._cluster.client.connections import opening
from coterie._cluster.client.thread_primitives import try_spawn
from coterie._cluster.connect import history_bounds
from coterie._cluster.connect.directories import LocalDirectory, is_locked, loopback
from coterie._cluster.connect.hosting import may_host
from coterie._cluster.connect.hosts import Host
from coterie.exceptions import ConfigError, CoterieError, UnavailableError

_log = logging.getLogger("coterie.node")

_NAME = "local"
# The member's port and the spare ones.
_PORTS = 4
# The log's files are preallocated, and as much again is reserved, so the default would take 80 MiB for an empty store.
_SEGMENT_BYTES = 4 << 20
# Seconds between two checks whether another process has created the store.
_CREATION_INTERVAL = 0.005
# Seconds between two searches for dead holders, and the timeout of each.
_SWEEP_INTERVAL = 0.1
_SWEEP_TIMEOUT = 2.0


class ClientCore(Protocol):
    """A client's core, as its host sees it."""

    #: The blocking core, which any thread may use.
    compiled: _coterie.ClientCore


def add_client(
    directory: LocalDirectory, timeout: float, connect: Callable[[LocalHost], ClientCore]
) -> ClientCore:
    """Return `connect(host)`, with this process's host of a directory. Create the store if there is none."""
    with opening[0]:
        host = _hosts.get(directory)
        if host is None or not host.is_current():
            if host is not None:
                host.end()
            host = _hosts[directory] = LocalHost(directory)
        return host.add_client(timeout, connect)


class LocalHost(Host[_coterie.MemberCore]):
    """The host that all clients of one directory share in this process. It stops when the last one is closed."""

    def __init__(self, directory: LocalDirectory) -> None:
        super().__init__(_NAME, directory.path)
        self._local = directory
        # The ports that this process's clients know. If the directory has others, these clients are cut off.
        self._ports: set[int] = set()
        # A client that was dropped without being closed still counts, because its watches may be in use.
        self._clients: list[weakref.ref[ClientCore]] = []
        self._has_dropped_clients = False
        self._swept_at = time.monotonic()

    def add_client(self, timeout: float, connect: Callable[[LocalHost], ClientCore]) -> ClientCore:
        """Return a new client's core. The first one starts the host."""
        try:
            if is_first := not self._ports:
                self._begin(timeout)
            core = connect(self)
            # This process may end before its standby thread has had a turn.
            if is_first and self._member is not None:
                self._free_dead_holders(core, timeout, waits=True)
        except BaseException:
            self._stop_if_unused()
            raise
        alive = [each for each in self._clients if each() is not None]
        self._has_dropped_clients |= len(alive) < len(self._clients)
        self._clients = [*alive, weakref.ref(core)]
        return core

    def remove_client(self, core: ClientCore) -> None:
        """Note that a client is closed."""
        with opening[0]:
            self._clients = [each for each in self._clients if each() is not core]
            self._stop_if_unused()

    def is_current(self) -> bool:
        """Return whether a new client can use this host."""
        return not self._stopping.is_set() and not self._is_cut_off()

    def end(self) -> None:
        """Stop, although there may be clients."""
        # A member that has stopped would not notice that the holders of this process's locks are gone.
        if self._member is not None and not self._is_cut_off():
            for core in self._cores():
                core.compiled.close()
        self.stop()

    def at_exit(self) -> None:
        """Keep running, so that other exit handlers can use their clients. `_end_all` runs after them."""

    def _stop_if_unused(self) -> None:
        if not self._clients and not self._has_dropped_clients:
            self.stop()
            if _hosts.get(self._local) is self:
                del _hosts[self._local]

    def _begin(self, timeout: float) -> None:
        try:
            _prepare(self._local)
            self.start()
            self._ports = self._await_ports(timeout)
        except CoterieError:  # some are also an `OSError`
            raise
        except OSError as error:
            raise ConfigError(f"{self._local.url} cannot be used: {error}") from None

    def _await_ports(self, timeout: float) -> set[int]:
        deadline = time.monotonic() + timeout
        while not (ports := self._own_ports()):
            if time.monotonic() > deadline:
                raise UnavailableError(
                    f"no process has created the store in {self._directory} within {timeout:g} seconds: "
                    "check that the process which should serve it is running, and not suspended"
                )
            time.sleep(_CREATION_INTERVAL)
        return set(ports)

    def _own_ports(self) -> list[int]:
        """Return the directory's ports, unless they may be those of the original from which it was copied."""
        # A volume's number can also change at a reboot. Ports that are in use for this directory stay, because a
        # cluster's member never records the new number.
        if self._ports or not self._local.has_changed_volume():
            return self._local.ports()
        is_in_use = self._local.cluster_addresses() or is_locked(self._directory)
        return self._local.ports() if is_in_use else []

    def _cores(self) -> list[ClientCore]:
        return [core for reference in self._clients if (core := reference()) is not None]

    def _is_cut_off(self) -> bool:
        try:
            return bool(self._ports) and set(self._local.ports()) != self._ports
        except (ConfigError, OSError):  # such as a lack of descriptors, which says nothing about the store
            return False

    def _check(self) -> None:
        if self._is_cut_off():
            _log.warning(
                "%s was deleted or replaced, or has new ports, so its clients are closed", self._directory
            )
            self._stopping.set()
            self._release()
        elif may_host():
            super()._check()
            self._sweep_if_due()
        else:
            self._release()

    def _sweep_if_due(self) -> None:
        is_due = self._member is not None and time.monotonic() >= self._swept_at + _SWEEP_INTERVAL
        if is_due and (cores := self._cores()):
            # This thread must not wait for the member, because it may have to start it.
            self._free_dead_holders(cores[0], _SWEEP_TIMEOUT, waits=False)

    def _free_dead_holders(self, core: ClientCore, timeout: float, *, waits: bool) -> None:
        self._swept_at = time.monotonic()
        core.compiled._free_dead_holders(timeout, waits)  # noqa: SLF001 - other backends lack it

    def _release(self) -> None:
        if self._is_cut_off():
            # A clean shutdown would write to the directory, which may belong to a new store by now.
            if self._member is not None:
                self._member.kill()
            # Each client waits for a member that is gone, so they are closed at the same time.
            for core in self._cores():
                try_spawn(core.compiled.close)
        super()._release()

    def _take_over(self) -> None:
        # A member that others have joined has an address and settings of its own, and `coterie member` runs it.
        if may_host() and not self._local.cluster_addresses():
            super()._take_over()

    def _new_member(self) -> _coterie.MemberCore:
        # A copy of a directory gets a new secret along with its new ports, so the original's member is a stranger to it.
        ports = self._own_ports()
        if not ports or not self._local.secret_file.exists():
            write_durably(self._local.secret_file, os.urandom(32).hex().encode())
        # The directory is often inside a project. Its secret and its data must not be committed.
        if not (ignored := self._local.path / ".gitignore").exists():
            write_durably(ignored, b"*\n")
        # The keys match the field names of `Config` in src/net/node/config.rs.
        config: dict[str, object] = {
            "name": _NAME,
            "data_dir": self._directory,
            "listen": loopback(_choose_port(self._local, ports)),
            "secret": self._local.secret_file,
            # Processes of the previous release can serve the directory until it has its first rate limit.
            "upgrades_on_demand": True,
            "segment_bytes": _SEGMENT_BYTES,
            "history_bytes": history_bounds.settle(self._directory),
        }
        return _coterie.MemberCore(config)

    def _raise_if_failed(self, member: _coterie.MemberCore) -> None:
        if (failure := member.failure()) is not None:
            raise failure


def _prepare(directory: LocalDirectory) -> None:
    """Create the directory if it is missing, and make it private. Refuse one that has another purpose or owner."""
    path = directory.path
    make_directories(path, private=True)
    for each in (path, directory.secret_file):
        if each.exists() and not ownership.is_own(each):
            raise ConfigError(
                f"{each} belongs to another user: run this program as that user, or name another directory"
            )
    names = {each.name for each in path.iterdir() if not each.name.startswith(".")}
    names -= {"lost+found", history_bounds.FILE}
    # Look for the store after the listing, because another process may be creating it.
    if names and not directory.has_store():
        raise ConfigError(
            f"{path} has other files, and no store: name a new or empty directory, like {path / 'coterie'}"
        )
    if directory.cluster_addresses() and not directory.ports():
        raise ConfigError(f"{path} belongs to a member of a cluster: connect to that cluster with coterie://")
    ownership.keep_others_out(path)


def _choose_port(directory: LocalDirectory, known: list[int]) -> int:
    """Return a free port, if possible one that the clients know, and record it. The caller has locked the directory."""
    port = next(filter(_is_free, known), None)
    ports = free_ports(_PORTS) if port is None else [port, *(each for each in known if each != port)]
    directory.write_ports(ports)
    return ports[0]


def _is_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError as error:
        if error.errno not in (errno.EADDRINUSE, errno.EACCES):
            raise
        return False
    return True


def _end_all() -> None:
    for host in [*_hosts.values()]:
        host.end()


_hosts: dict[LocalDirectory, LocalHost] = {}
last_at_exit.append(_end_all)
at_fork(after_in_child=_hosts.clear)
