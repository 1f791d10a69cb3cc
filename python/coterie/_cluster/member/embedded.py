"""A member inside a web service: of the processes that share a data directory, one runs it, and the others stand by."""

from __future__ import annotations

import atexit
import inspect
import logging
import os
import threading
import time
from pathlib import Path
from typing import Any

from coterie._base.address import join_host_port, split_host_port
from coterie._base.file_locks import check_locks_are_shared
from coterie._base.system import at_fork, files, forks
from coterie._cluster.client.arguments import address, directory_path, peer_addresses, refused
from coterie._cluster.client.connections import Origin, connection_of, opening
from coterie._cluster.connect.environment import DEFAULTS, completed, variable
from coterie._cluster.connect.interface_sync import Client
from coterie._cluster.connect.urls import anchored, member_addresses
from coterie._cluster.member.member import Member, runtime_of
from coterie.exceptions import ConfigError, CoterieError

_log = logging.getLogger("coterie.node")

# Seconds between attempts to lock the directory. We poll, because a blocking `flock` would stall gevent.
_POLL_INTERVAL = 0.05
# The initial and the maximum delay, in seconds, before a failed member is restarted.
_RESTART_DELAY = 0.2
_RESTART_DELAY_MAX = 30.0

_hosts: set[Host] = set()


def embed(name: str, *, data_dir: str | os.PathLike[str], **options: Any) -> Client:
    """Run this machine's member inside your program's processes, and return a client of its cluster.

    Call it once, when your program is imported. One of the processes that share `data_dir` runs the member. Another
    process takes over when the first exits or closes its client. The call does not wait for a majority.

    Parameters
    ----------
    name
        The member's name. It must be the same in all processes on this machine, and unique in the cluster.
    data_dir
        The member's directory.
    **options
        The other arguments of `Member`. If you omit `join` or an argument that `connect` also has, its value comes
        from the environment.

    Raises
    ------
    ConfigError, StorageError
        The member could not start; see `Member`. A process that takes over later logs these errors and retries.

    Examples
    --------
    >>> import socket, tempfile
    >>> import coterie
    >>> with socket.create_server(("127.0.0.1", 0)) as unused:
    ...     listen = f"127.0.0.1:{unused.getsockname()[1]}"
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     with coterie.embed("a", listen=listen, data_dir=directory) as client:
    ...         client.counter("visits").add()
    1
    """
    client: Client = open_embedded(EmbeddedClient, Client, name, data_dir, options)
    return client


def open_embedded(
    kind: Any, plain: type, name: str, data_dir: str | os.PathLike[str], options: dict[str, Any]
) -> Any:
    """Implement `embed` with a client of the class `kind`, whose base class is `plain`."""
    forks.notice()
    # Check the option names in every process, including standby processes that do not run the member.
    inspect.signature(Member).bind(name, data_dir=data_dir, **options)
    if options.get("join") is None:
        options = options | {"join": variable("JOIN")}
    shared = {each: options.get(each, DEFAULTS.get(each)) for each in (*DEFAULTS, "secret", "tls")}
    shared = anchored(completed("coterie:", **shared))
    host = Host(name, Path(directory_path("data_dir", data_dir)).absolute(), options | shared)
    # Pass the base class to `Origin`, so that the client is pickled as an ordinary client, without the member.
    client = Origin(plain, _url(name, options), shared).new_client(kind)
    client._host = host  # noqa: SLF001 - the subclasses have no constructor of their own
    host.start()
    try:
        connection_of(client).opened()
    except BaseException:
        host.stop()
        raise
    # In a forked child, start the standby thread only at the client's first request. A child that never uses
    # the client then has no such thread.
    connection_of(client).on_open = host.stand_by
    return client


def _url(name: str, options: dict[str, Any]) -> str:
    """Return the URL for clients. The local member comes first. The others serve while the local one restarts."""
    peers = peer_addresses(options.get("peers"))
    listen = address("listen", options.get("listen") or peers.get(name) or "127.0.0.1:7433")
    try:
        host, port = split_host_port(listen)
    except ValueError:
        raise refused("listen", listen, "'host:port'") from None
    if port == 0:
        raise refused("listen", listen, "a fixed port, at which the other processes find the member")
    local = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - only a comparison
    own = options.get("advertise") or peers.get(name) or join_host_port(local, port)
    joined = member_addresses(options["join"]) if options.get("join") else []
    # A member that joins without `listen` or `advertise` chooses its own address, which is not known here.
    is_known = not joined or options.get("listen") or options.get("advertise")
    return "coterie://" + ",".join(dict.fromkeys([*([own] if is_known else []), *peers.values(), *joined]))


class Host:
    """Runs the member while this process has the lock of the data directory, and otherwise waits for that lock."""

    def __init__(self, name: str, directory: Path, options: dict[str, Any]) -> None:
        check_locks_are_shared(directory)
        self._name = name
        self._directory = directory
        self._options = options
        self._reset()

    def _reset(self) -> None:
        """Forget the lock, the member and the thread."""
        self._lock: int | None = None
        self._has_lock = False
        self._member: Member | None = None
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()
        self._starting = threading.Lock()

    def leave_parent(self) -> None:
        """In a forked child, let go of the parent's lock and member without closing the member."""
        if self._lock is not None:
            os.close(self._lock)  # otherwise the lock would outlive the parent
        _inherited.append(self._member)
        self._reset()

    def start(self) -> None:
        """Run the member if no other process does, and stand by from now on."""
        _hosts.add(self)
        try:
            files.make_private_directory(self._directory)
            try:
                self._take_over()
            except ConfigError:
                # Retry once, because a killed process may release this lock a moment before it releases its port and
                # the member's own lock.
                time.sleep(_RESTART_DELAY)
                self._take_over()
        except BaseException:
            self.stop()
            raise
        self.stand_by()

    def resume(self) -> None:
        """Start again, if `stop` was called."""
        with opening[0]:
            if self._stopping.is_set():
                self._reset()
                self.start()

    def stand_by(self) -> None:
        """Start this process's standby thread, unless it is running or was stopped."""
        with self._starting:
            if self._thread is None and not self._stopping.is_set():
                self._thread = threading.Thread(target=self._supervise, name="coterie-standby", daemon=True)
                self._thread.start()

    def stop(self) -> None:
        """Close the member if it runs here, and let another process take over."""
        self._stopping.set()
        with self._starting:
            if self._thread is not None:
                self._thread.join()
            self._release()
        _hosts.discard(self)

    def at_exit(self) -> None:
        """Stop, because the program ends."""
        self.stop()

    def _supervise(self) -> None:
        pause = _POLL_INTERVAL
        delay = _RESTART_DELAY
        while not forks.wait(self._stopping, pause):
            pause = _POLL_INTERVAL
            try:
                self._check()
            except (CoterieError, OSError) as error:
                _log.error("the member %r does not run; next attempt in %g s: %s", self._name, delay, error)
                self._release()
                pause = delay
                delay = min(2 * delay, _RESTART_DELAY_MAX)

    def _check(self) -> None:
        """Take over if that is possible, or raise the error that has stopped this process's member."""
        if self._member is None:
            self._take_over()
        else:
            runtime_of(self._member).raise_if_failed()

    def _take_over(self) -> None:
        """Start the member, unless another process has the lock."""
        if self._lock is None:
            self._lock = files.open_directory_lock(self._directory)
        self._has_lock = self._has_lock or files.try_lock(self._lock)
        if not self._has_lock:
            return
        self._member = self._new_member()
        _log.info("process %d runs the member %r", os.getpid(), self._name)

    def _new_member(self) -> Member:
        return Member(self._name, data_dir=self._directory, **self._options)

    def _release(self) -> None:
        if self._member is not None:
            self._member.close()
        lock = self._lock
        self._lock = None
        self._has_lock = False
        self._member = None
        if lock is not None:
            files.unlock_and_close(lock)


class EmbeddedClient(Client):
    """The client that `coterie.embed` returns."""

    _host: Host

    def _reopen(self) -> None:
        self._host.resume()
        try:
            super()._reopen()
        except BaseException:
            self._host.stop()
            raise

    def close(self) -> None:
        """Close the client, and let another process take over the member."""
        try:
            super().close()
        finally:
            self._host.stop()


@atexit.register
def _stop_all() -> None:
    for host in [*_hosts]:
        host.at_exit()


# The members of the parent process, which a forked child must neither use nor drop.
_inherited: list[Member | None] = []


def _leave_parent() -> None:
    for host in _hosts:
        host.leave_parent()


at_fork(after_in_child=_leave_parent)
