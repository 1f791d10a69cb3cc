"""A member of a cluster, in this process."""

from __future__ import annotations

import atexit
import os
import time
import weakref
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from coterie._base.exports import public
from coterie._cluster.client.arguments import (
    File,
    address,
    certificates,
    directory_path,
    duration,
    peer_addresses,
    refused,
    seconds,
    secret_source,
    text,
    whole_number,
)
from coterie._cluster.connect.environment import secret_in
from coterie._cluster.connect.synchronous import Client, Members, connect
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member import defaults
from coterie._cluster.member.joining import Joining, must_join
from coterie._coterie import ClientCore, MemberCore
from coterie.exceptions import AuthError, ConfigError, NotLeaderError, StoppedError, UnavailableError


@public("coterie")
class Member(Client):
    """One member of a cluster, in this process: a Raft node with a journal on the disk and a TCP port.

    A member is also a client of its cluster: `kv`, `lock`, `election`, `watch` and the other methods work as
    on the client that `connect` returns, but the requests reach this member without the network.

    Parameters
    ----------
    name : str
        The member's name, unique in the cluster.
    listen : str, optional
        ``host:port`` for other members and clients; by default this member's entry in `peers`. Without that entry, or
        with `advertise`, the default is port 7433 of 127.0.0.1 or, with `join`, of the address from which this machine
        reaches the cluster. Port 0 picks a free port at the first start, and the same port at each later start.
    advertise : str, optional
        ``host:port`` at which other members and clients reach this member, if that differs from `listen`.
    peers : mapping of str to str, optional
        Names and ``host:port`` of all initial members, including this one. Used only at the first start;
        later the replicated log determines the members. Without `peers`, the member forms a cluster of its
        own.
    join : str, optional
        The address of a running cluster, ``coterie://host:port,…``, to which a member without data adds itself. It
        takes the place of a member of its name that does not run, catches up, and gets its `role`; `wait_for_leader`
        waits for that. Such a member never forms a cluster, not even with `peers`. One that has joined ignores `join`.
    data_dir : path-like
        The member's folder, which is created if it does not exist. No other process may use it.
    client_listen : None
        Reserved for an interface that is compatible with etcd.
    cluster : str, default "coterie"
        The cluster's name. The member refuses members and clients that use another name.
    secret : bytes, path-like or False, optional
        The shared secret with which members and clients authenticate, or the path of a file that contains it;
        False: no secret. By default, on loopback, the secret comes from a file of this user below
        ``~/.local/state/coterie``, which is created if it does not exist. A given file is read again for each
        connection, and a line ``also-accept: SECRET`` in it names a further secret to accept. Off loopback, without
        `tls` and `insecure`, the member needs a secret, by default that of ``COTERIE_SECRET`` or
        ``COTERIE_SECRET_FILE``, and encrypts all connections with TLS 1.3. ``coterie secret`` makes one.
    next_secret : bytes or path-like, optional
        A secret that is enough to connect, over TLS, beside what the other settings accept. It lets a cluster with
        certificates, or without any protection, move to a secret while it serves.
    tls : tuple of three path-likes or bytes, optional
        Certificate, private key, and certificate of the authority that signed all certificates, in PEM; see
        ``coterie certs``. The authority's certificate may be followed by its revocation list.
    insecure : bool, default False
        Allow plain text, and no secret, on other addresses than loopback.
    role : {"voter", "observer"}, default "voter"
        The member's role when the cluster is formed or joined; an observer replicates all data but has no vote.
    timeout : float, default 5.0
        Seconds that each request waits for a quorum.
    election_timeout : float, default 0.3
        Seconds after which a follower that receives nothing from a leader starts an election.
    heartbeat_interval : float, optional
        Seconds between a leader's heartbeats; by default 0.05, or a third of `read_lease` if that is given.
    read_lease : float, optional
        Seconds for which followers promise not to elect another leader. With such a lease, reads in the
        leader's process need no answer from other members. All members must have the same value, and the
        speeds of their clocks must not differ by more than a tenth.
    grace : float or None, default 0.03
        Seconds after the end of a client's connection until its locks and leaderships are released, or longer if
        the client needs more time to connect again; None: when their time to live has passed.
    history : float or None, default 3600.0
        Seconds for which old revisions can be read, unless they take more than an eighth of `quota`; None:
        until a client compacts them.
    quota : int, optional
        The greatest size of the store, in bytes; by default the cluster keeps its quota, and a new one has 2 GiB.
        The leader's value counts for the whole cluster, so give all members the same. To change the quota,
        restart them one by one with the new value.
    segment_bytes : int, default 64 MiB
        The size of the journal's files, in bytes. Disk space for one file is reserved ahead, so choose a
        small value for a small disk. The same amount, but at most 16 MiB, is kept in reserve, so that the
        member can shut down in order when the disk is full.
    snapshot_entries : int, default 100,000
        The number of writes after which the member takes a snapshot and begins a new journal. It does so
        earlier if the writes reach 32 MiB.
    format_version : int, optional
        The newest version of the network and file formats that this member uses; by default the version of
        this release. While members are upgraded one by one, use the version of the previous release, so that
        a downgrade stays possible.
    audit : path-like, optional
        A file to which the member appends who has changed what, or was refused it. Each member needs its own, and
        all write the same lines of JSON; ``coterie audit verify`` checks them.
    clients_max : int, default 4,096
        The greatest number of clients that are connected to this member. The member raises the soft limit of open
        files of its process to make room for them.
    watches_max : int, default 65,536
        The greatest number of watches of one connected client.
    leases_max : int, default 65,536
        The greatest number of leases of one connected client. Locks with different names and the same time to live
        share a lease.

    Attributes
    ----------
    name : str
        The member's name.
    address : str
        ``host:port`` where the member listens.

    Raises
    ------
    ConfigError
        A setting is wrong, the port is taken, or another process uses the folder; nothing was started.
    StorageError
        The disk failed, or the data on it is damaged.

    Notes
    -----
    All work is done by threads that never hold the GIL. The consensus protocol is Raft [1]_; a write is
    acknowledged when a majority of the members has it on the disk. A member whose disk fails stops, and each
    further request to it raises `StoppedError`.

    References
    ----------
    .. [1] Ongaro, Diego. "Consensus: Bridging Theory and Practice." Stanford, 2014.

    Examples
    --------
    >>> import tempfile
    >>> import coterie
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     with coterie.Member("a", listen="127.0.0.1:0", data_dir=folder) as member:
    ...         member.kv["colour"] = "green"
    ...     with coterie.Member("a", listen="127.0.0.1:0", data_dir=folder) as member:
    ...         member.kv["colour"]
    b'green'
    """

    def __init__(
        self,
        name: str,
        *,
        listen: str | None = None,
        advertise: str | None = None,
        peers: Mapping[str, str] | None = None,
        join: str | None = None,
        data_dir: str | os.PathLike[str],
        client_listen: None = None,
        cluster: str = "coterie",
        secret: File | Literal[False] | None = None,
        next_secret: File | None = None,
        tls: tuple[File, File, File] | None = None,
        insecure: bool = False,
        role: Literal["voter", "observer"] = "voter",
        timeout: float = 5.0,
        election_timeout: float = 0.3,
        heartbeat_interval: float | None = None,
        read_lease: float | None = None,
        grace: float | None = 0.03,
        history: float | None = 3600.0,
        quota: int | None = None,
        segment_bytes: int = 64 << 20,
        snapshot_entries: int = 100_000,
        format_version: int | None = None,
        audit: str | os.PathLike[str] | None = None,
        clients_max: int = 4096,
        watches_max: int = 65_536,
        leases_max: int = 65_536,
    ) -> None:
        if role not in ("voter", "observer"):
            raise ConfigError(f"role is 'voter' or 'observer', not {role!r}")
        if client_listen is not None:
            raise ConfigError("client_listen is reserved for etcd's interface, which members do not have yet")
        if not isinstance(audit, (str, os.PathLike, type(None))):
            raise refused("audit", audit, "the path of a file")
        if not isinstance(next_secret, (bytes, str, os.PathLike, type(None))):
            raise ConfigError(
                f"next_secret must be bytes or the path of a file, not {type(next_secret).__name__}"
            )
        name, peers, timeout = text("name", name), peer_addresses(peers), seconds("timeout", timeout)
        directory = Path(directory_path("data_dir", data_dir)).absolute()
        listen = _listen(name, listen, advertise, peers, join, directory)
        # Only where the member could not start otherwise, so that the environment changes no program that works.
        if secret is None and tls is None and not insecure and defaults.is_off_loopback(listen):
            secret = secret_in("COTERIE_SECRET")
        spans = {
            "heartbeat_interval": heartbeat_interval,
            "read_lease": read_lease,
            "grace": grace,
            "history": history,
        }
        numbers = {
            "quota": quota,
            "segment_bytes": segment_bytes,
            "snapshot_entries": snapshot_entries,
            "format_version": format_version,
            "clients_max": clients_max,
            "watches_max": watches_max,
            "leases_max": leases_max,
        }
        # The names are those of the fields of `Config` in src/cluster/node/config.rs.
        self._member = MemberCore(
            {
                "name": name,
                "data_dir": data_dir,
                "audit": audit,
                "listen": listen,
                "advertise": advertise if advertise is None else address("advertise", advertise),
                "peers": peers,
                "joins": join is not None,
                "cluster": text("cluster", cluster),
                "secret": secret_source(secret),
                "next_secret": next_secret,
                "tls": certificates(tls),
                "insecure": bool(insecure),
                "observer": role == "observer",
                "election_timeout": duration("election_timeout", election_timeout),
                **{each: value if value is None else duration(each, value) for each, value in spans.items()},
                **{
                    each: whole_number(each, value, 1) for each, value in numbers.items() if value is not None
                },
            }
        )
        super().__init__(f"member:{name}", self._member.client(grace), timeout)
        trust: dict[str, Any] = {"cluster": cluster, "secret": secret, "tls": tls}
        # The leader may have moved to the next secret already, and accept nothing else.
        moved = [] if next_secret is None else [trust | {"secret": next_secret, "tls": None}]
        self.members = _Members(self._core, timeout, trust, *moved)
        self._joining: Joining | None = None
        _living.add(self)
        if join is not None:
            try:
                if must_join(self.members.list(), join, directory, trust):
                    self._joining = Joining(
                        self._member, join, directory, timeout, trust, votes=role == "voter"
                    )
            except BaseException:
                self.close()
                raise

    @property
    def name(self) -> str:
        """The member's name."""
        return self._member.name

    @property
    def address(self) -> str:
        """``host:port`` where the member listens."""
        return self._member.address

    @property
    def url(self) -> str:
        """The addresses of all members that this one knows, for `connect`."""
        known = [each["address"] for each in self._member.status()["members"] if each["address"]]
        return "coterie://" + ",".join(known or [self.address])

    @property
    def role(self) -> str:
        """``"leader"``, ``"follower"``, ``"candidate"``, ``"observer"``, or ``"waiting"`` for its peers."""
        role: str = self._status()["role"]
        return role

    def wait_for_leader(self, timeout: float = 10.0) -> str:
        """Wait until this member knows of a leader, and has joined if it is to. Return the leader's name.

        Parameters
        ----------
        timeout : float, default 10.0
            Seconds to wait.

        Raises
        ------
        UnavailableError
            This member has found no leader, or has not joined, after that time.
        AuthError, ConfigError
            It cannot join, because the cluster refuses it or a member of its name runs. It has stopped.
        """
        until = time.monotonic() + seconds("timeout", timeout, or_zero=True)
        while True:
            status = self._status()
            obstacle = self._joining and self._joining.obstacle
            for each in status["members"]:
                if each["id"] == status["leader"] and not obstacle:
                    leader: str = each["name"]
                    return leader
            if time.monotonic() > until:
                problem = (
                    f"not joined after {timeout:g} s: {obstacle}"
                    if obstacle
                    else f"found no leader after {timeout:g} s"
                )
                raise UnavailableError(f"{self!r} has {problem}")
            time.sleep(0.002)

    # Membership changes

    def add(self, name: str, address: str, *, timeout: float | None = None) -> None:
        """Add a member as an observer, which replicates all data but has no vote until `promote`.

        Parameters
        ----------
        name : str
            The name of the new member.
        address : str
            ``host:port`` where the new member already listens. Start it first, with this cluster's members as
            its `peers` and with an empty directory.
        timeout : float, optional
            Seconds to wait; by default this member's own `timeout`.

        Raises
        ------
        RequestError
            Another change is in progress, the name is taken, or no member answers at `address`.

        Examples
        --------
        >>> import tempfile
        >>> import coterie
        >>> with coterie.Cluster(1) as cluster:
        ...     first = cluster.member(0)
        ...     known = {first.name: first.address, "late": "127.0.0.1:0"}
        ...     with (
        ...         tempfile.TemporaryDirectory() as folder,
        ...         coterie.Member(
        ...             "late", listen="127.0.0.1:0", peers=known, data_dir=folder, secret=cluster.secret
        ...         ) as late,
        ...     ):
        ...         first.add("late", late.address)
        ...         first.promote("late")
        ...         sorted(member.name for member in first.members)
        ['late', 'n0']
        """
        self.members.add(name, address, timeout=timeout)

    def promote(self, name: str, *, timeout: float | None = None) -> None:
        """Turn an observer into a voter, once it has caught up; see `coterie.client.Members.promote`."""
        self.members.promote(name, timeout=timeout)

    def demote(self, name: str, *, timeout: float | None = None) -> None:
        """Turn a voter into an observer."""
        self.members.demote(name, timeout=timeout)

    def remove(self, name: str, *, timeout: float | None = None) -> None:
        """Remove a member from the cluster: this one or another one, whether it runs or not.

        Parameters
        ----------
        name : str
            The name of the member. It can then be used again.
        timeout : float, optional
            Seconds to wait; by default this member's own `timeout`.
        """
        self.members.remove(name, timeout=timeout)

    def transfer(self, name: str, *, timeout: float | None = None) -> None:
        """Transfer leadership to another voter."""
        self.members.transfer(name, timeout=timeout)

    # Failure and shutdown

    def _status(self) -> dict[str, Any]:
        """Return the status of the running member. A member that has ended would report its last one forever."""
        self._raise_if_failed()
        if self._member.has_ended():
            raise StoppedError(f"the member {self.name!r} is closed")
        return self._member.status()

    def _raise_if_failed(self) -> None:
        failure = self._member.failure() or (self._joining.failure if self._joining else None)
        if failure is not None:
            raise failure

    def close(self) -> None:
        """Shut the member down in order: transfer its leadership, release its locks, and write all data.

        It waits for its clients to move to the leader, at most two seconds for each. Closing twice is allowed.
        """
        _living.discard(self)
        if self._joining is not None:
            self._joining.close()
        # The client is closed before the member, because releasing its locks needs a running member.
        super().close()
        self._member.close()

    def __repr__(self) -> str:
        if self._member.has_ended():
            return f"<Member {self.name!r}: closed>"
        status = self._member.status()
        return f"<Member {self.name!r} at {self.address}: {status['role']} in term {status['term']}>"


def _listen(
    name: str,
    listen: str | None,
    advertise: str | None,
    peers: dict[str, str],
    join: str | None,
    directory: Path,
) -> str:
    """Check the addresses of a member, and return the one at which it listens."""
    if join is not None and not text("join", join).startswith("coterie://"):
        raise refused("join", join, "the address of a cluster: coterie://host:port,host:port")
    cluster = [] if join is None else member_addresses(join)
    if listen is None:
        listen = defaults.listen_address(name, peers, advertise, cluster, directory)
    if (
        defaults.is_wildcard(address("listen", listen))
        and cluster
        and advertise is None
        and name not in peers
    ):
        raise ConfigError(f"listen: the cluster cannot reach a member at {listen}: give `advertise`, too")
    return listen


class _Members(Members):
    """The attribute `members` of a `Member`: forwards changes to the leader, which the core does not do."""

    def __init__(self, core: ClientCore, timeout: float, *trusts: dict[str, Any]) -> None:
        super().__init__(core, timeout)
        self._trusts = trusts

    def _ask_leader(self, change: str, *arguments: Any) -> None:
        try:
            super()._ask_leader(change, *arguments)
        except NotLeaderError as refusal:
            leader = next((member for member in self.list() if member.id == refusal.leader), None)
            if leader is None or not leader.address:
                raise
            for trust in self._trusts:
                try:
                    with connect(f"coterie://{leader.address}", timeout=self._timeout, **trust) as client:
                        client.members._ask_leader(change, *arguments)
                except AuthError:
                    if trust is self._trusts[-1]:
                        raise
                else:
                    return


# All open members. They are closed before the interpreter shuts down, so that no thread outlives it.
_living: weakref.WeakSet[Member] = weakref.WeakSet()


@atexit.register
def _close_all() -> None:
    for member in list(_living):
        if member._joining is not None:
            member._joining.close()
        member._member.close()
