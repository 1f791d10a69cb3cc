"""A member of a cluster, in this process."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Literal

from coterie._base.durations import in_seconds
from coterie._base.file_locks import check_locks_are_shared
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
from coterie._cluster.client.kept import keep_with_core, let_go_of_core
from coterie._cluster.client.members_sync import Members
from coterie._cluster.connect.client_sync import Client
from coterie._cluster.connect.environment import secret_in
from coterie._cluster.connect.urls import member_addresses
from coterie._cluster.member import defaults
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.member.directories import check_before_start, has_known_peers, is_restored
from coterie._cluster.member.joining import Joining, has_contact, may_form, must_join
from coterie._cluster.member.runtime import MemberRuntime, MemberStatus
from coterie._coterie import ClientCore, MemberCore
from coterie.exceptions import AuthError, ConfigError, NotLeaderError, UnavailableError


class Member(Client):
    """One member of a cluster: a Raft node in this process, with a write-ahead log on disk and a TCP port.

    A member is also a client of its cluster. `kv`, `lock`, `election`, `watch` and the other methods work as they
    do on the client that `connect` returns, but requests reach this member without using the network.

    Parameters
    ----------
    name : str
        The member's name, which must be unique in the cluster.
    listen : str, optional
        The ``host:port`` on which the member listens. The default is this member's entry in `peers`, or else
        ``127.0.0.1:7433``. Port 0 picks a free port at the first start, and later starts reuse that port.

        Set it if the entry in `peers` is not an address of this machine, or is a name that ``/etc/hosts`` maps to
        loopback. With `advertise`, that entry is ignored. With `join` and no such entry, the default host is the
        address from which this machine reaches the cluster.
    advertise : str, optional
        The ``host:port`` at which other members and clients reach this member, if it differs from `listen`. When a
        member's address changes, the member tells the others.
    peers : mapping of str to str, optional
        The names and addresses of all initial members, including this one. A member with an empty directory forms the
        cluster if all initial members are empty, and otherwise joins the existing cluster. Without `peers` or `join`,
        a new member forms a cluster of its own.

        A member with a new name and no `join` waits ten seconds for ``members.add``, and then adds itself. After the
        first start, the log holds the membership, and `peers` only helps to find members that have moved.
    join : str, optional
        The URL of a running cluster, ``coterie://host:port,…``, to which a new member adds itself. The member catches
        up and takes its `role`, and `wait_for_leader` waits for that. It keeps trying while the cluster has no majority.
        With certificates and roles, the name in its certificate needs the permission ``administer``, unless all
        members share that certificate.

        A member that has joined, or was an initial member, ignores `join`, so a demotion or a removal stays in effect.
        A member with `join` forms a cluster, or starts from a restored directory, only if the URL has exactly the
        addresses of its `peers`.
    data_dir : path-like
        The member's data directory, which is created if it does not exist. No other process may use it.
    cluster : str, default "coterie"
        The cluster's name. The member refuses members and clients that use another name.
    secret : bytes, path-like or False, optional
        The shared secret with which members and clients authenticate, or the path of a file that contains it. It must
        have at least 16 bytes, and ``coterie secret`` creates one. False disables the secret.

        On loopback, the default is a secret that Coterie creates for the current user. On other addresses, a member
        without `tls` and `insecure` requires a secret and encrypts all connections with TLS 1.3. The default then comes
        from ``COTERIE_SECRET`` or ``COTERIE_SECRET_FILE``, the only variables of ``coterie member`` that `Member` reads.

        The user's secret is the file ``coterie/CLUSTER.secret`` under ``$XDG_STATE_HOME`` or ``~/.local/state``. A
        secret file is reread for each connection, and a line ``also-accept: SECRET`` names another secret to accept.
    next_secret : bytes or path-like, optional
        An additional secret that is sufficient to connect over TLS. It lets a cluster with certificates, or without any
        protection, move to a secret without downtime.
    tls : tuple of three path-likes or bytes, optional
        The member's certificate, its private key, and the certificate of the certificate authority, in PEM. If you
        also set `secret`, the member checks both.

        The authority's file may also contain one revocation list of version 2 for each issuer, so a new authority needs
        another name than one that has a list. A list stays in force after its renewal date. A client whose file
        contains the list refuses a revoked member.
    insecure : bool, default False
        Allow plain text on non-loopback addresses, with or without a secret. An attacker on the network can then read
        connections and send commands on them.
    role : {"voter", "observer"}, default "voter"
        The member's role when it forms or joins the cluster; an observer replicates all data but does not vote.
    timeout : float or timedelta, default 5.0
        Seconds that each request waits for a quorum.
    election_timeout : float or timedelta, default 0.3
        Seconds that a follower waits for a silent leader before it starts an election. Each wait is randomly extended
        to up to twice this time. A leader that hears nothing from a majority for this time steps down.
    heartbeat_interval : float or timedelta, optional
        Seconds between a leader's heartbeats; by default 0.05, or a third of `read_lease` if that is set.
    read_lease : float or timedelta, optional
        Seconds for which followers promise not to elect another leader. Reads in the leader's process then need no
        response from other members. All members must have the same value. Their clocks need not show the same time,
        but must run at the same speed to within a tenth. After a crash, the election waits until the lease has expired.
    grace : float or None, default 0.03
        Seconds for which locks and leaderships outlive the process of their holder. With None, they last until their
        time to live has passed. If the holder has a longer `grace`, that one counts.
    history : float or None, default 3600.0
        Seconds for which old revisions stay readable. They are discarded earlier if they exceed an eighth of `quota`.
        With None, revisions stay until a client compacts them.

        The last 64 revisions stay for three more seconds, unless the store is three quarters full. A burst of writes
        can fill the store before its history is discarded.
    history_bytes : int, optional
        The most bytes that old revisions may take, if less than an eighth of `quota`. The leader's value applies.
        Below 96 MiB, fewer than 64 revisions stay for three more seconds. The bound is suspended for five seconds
        whenever the leader reads a range at a fixed revision, as for a backup. It also keeps the changes that a
        connected ``coterie archive`` has not archived yet.
    quota : int, optional
        The maximum size of the store, in bytes; by default the cluster keeps its quota, and a new cluster has 2 GiB.
        The leader's value applies to the whole cluster, so give all members the same value.

        Lowering the quota never deletes keys. A full store accepts writes again once it has 1.5 MiB of room, or a
        sixteenth of its quota if that is less.
    segment_bytes : int, default 64 MiB
        The size of each file of the write-ahead log, in bytes. Files are preallocated, so choose a small value for a
        small disk.

        The same amount, but at most 16 MiB, is set aside in the file ``reserve``. When the disk is full, the member
        uses that space to finish its writes, and stops. It starts again only if it can reserve that space.
    snapshot_entries : int, default 100,000
        The number of writes after which the member takes a snapshot and deletes the older log. It takes the snapshot
        earlier if the writes reach 32 MiB. After a larger snapshot, it waits until the log is as large as that one.
    format_version : int, optional
        The newest version of the network and file formats that this member writes, at least 9; by default the version
        of this release. During a rolling upgrade, set it to the version of the old release to keep a downgrade possible.
    audit : path-like, optional
        A file to which the member appends each change and each refused change, with the user's name. Each member needs
        its own file, and all members write the same lines of JSON. ``coterie audit verify`` checks the files.
    clients_max : int, default 4,096
        The maximum number of clients that are connected to this member. A client with a lease is connected to two
        members.

        The member raises its soft limit of open files to twice this number plus 1,024, if the hard limit allows.
        Clients cannot use the last 64 file descriptors, or the last quarter if that is fewer. If all members are full,
        a new client gets an `OverloadedError`.
    watches_max : int, default 65,536
        The maximum number of watches of one connected client.
    leases_max : int, default 65,536
        The maximum number of leases of one connected client. Locks with different names and the same time to live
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
        A setting is invalid, the port is taken, another process uses the directory or a copy of it, or the directory
        belongs to another cluster. Nothing was started.
    StorageError
        The disk failed, or the data on it is damaged. The error's ``path`` and ``offset`` locate the damage, and the
        member repairs nothing.

    Notes
    -----
    All work is done by threads that never hold the GIL. The consensus protocol is Raft [1]_. A write is acknowledged
    when a majority of the voters has it on disk, and writes that arrive during a sync share the next sync.

    The member shuts down cleanly when the interpreter exits normally. A forked child process cannot use its parent's
    `Member`, but other clients reconnect in the child.

    A name belongs to one directory at a time. An empty directory, a copy, or a directory that has held the name before
    takes the name only while its holder does not answer. A copy does so even if the original is only paused, and the
    original then stops for good. Before you reuse the name of a removed member, delete that member's directory. A
    removed `Member` stays open until you close it.

    A member whose disk fails stops, and each later request to it raises `StoppedError` with the reason.

    A new leader gives every lease its full time again. If a leader is suspended for longer than `election_timeout`, the
    rest of that time does not count for leases, and each holder has at least two seconds to renew.

    The log in memory takes a sixteenth of the last snapshot's size, but at least 8 MiB. It grows to 64 MiB while a
    member lags, to 128 MiB while a snapshot is written, and to four times as much for a large store. At that limit,
    writes raise `OverloadedError` until the snapshot is complete. A client's reads pause while 8 MiB of responses wait
    for it, and its watches at 4 MiB. On a slow network, `timeout` must cover the transfer of all values that a client
    sends at the same time.

    :doc:`/members` describes how to run a cluster, :doc:`/repairs` its failures, and :doc:`/upgrading` its upgrades.

    A member checks the certificate that it uses, and logs what is wrong with it:

    - If it names neither the advertised host nor the member's host in ``peers``, is outside its dates, is revoked,
      or lacks a key usage, the member fails ``/readyz`` until you replace the files. It only warns if it has no
      peers, or has ``next_secret``.
    - If it is not signed by an authority in the member's own file, the member warns, and fails ``/readyz`` once its
      peers refuse it.
    - If it or its authority expires within 30 days, the member warns once a day. The metric
      ``coterie_certificate_expiry_timestamp_seconds`` has the dates. Its label ``certificate`` is ``member``, or
      ``authority`` for the issuer in the member's chain that expires first.

    Clocks affect the deadlines of keys as follows, to within two seconds:

    - There is no effect if a minority of the clocks is wrong, all clocks differ, or most are set back together.
    - If the time is unknown, and the leader has been restarted, paused or cut off, no key expires early. Existing
      keys may expire late, by the length of that outage plus one minute. When most clocks agree again, the cluster
      makes up that delay, unless a deadline was set meanwhile.
    - If most clocks jump ahead together, keys expire up to that much earlier. That includes the clock of a single
      member, even if the jump corrects it.
    - A cluster that is restored while no clocks agree begins at the time of the clock that is furthest behind.

    A member with an empty directory reports on ``/readyz`` that it is ready while it waits for its peers. So a
    supervisor can start a new cluster one member at a time, and wait until each one is ready. But if the member
    finds an existing cluster, it is not ready until it has joined. Joining needs a majority, so start the other
    members without waiting for this one.

    References
    ----------
    .. [1] Ongaro, Diego. "Consensus: Bridging Theory and Practice." Stanford, 2014.

    Examples
    --------
    >>> import tempfile
    >>> import coterie
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     with coterie.Member("a", listen="127.0.0.1:0", data_dir=directory) as member:
    ...         member.kv["color"] = "green"
    ...     with coterie.Member("a", listen="127.0.0.1:0", data_dir=directory) as member:
    ...         member.kv["color"]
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
        cluster: str = "coterie",
        secret: File | Literal[False] | None = None,
        next_secret: File | None = None,
        tls: tuple[File, File, File] | None = None,
        insecure: bool = False,
        role: Literal["voter", "observer"] = "voter",
        timeout: float | timedelta = 5.0,
        election_timeout: float | timedelta = 0.3,
        heartbeat_interval: float | timedelta | None = None,
        read_lease: float | timedelta | None = None,
        grace: float | timedelta | None = 0.03,
        history: float | timedelta | None = 3600.0,
        history_bytes: int | None = None,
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
        if not isinstance(audit, (str, os.PathLike, type(None))):
            raise refused("audit", audit, "the path of a file")
        if not isinstance(next_secret, (bytes, str, os.PathLike, type(None))):
            raise ConfigError(  # never show the value, which may be a secret
                f"next_secret must be bytes or the path of a file, not {type(next_secret).__name__}"
            )
        secret_source(next_secret)  # refuses a secret that was passed as text
        name = text("name", name)
        peers = peer_addresses(peers)
        timeout = seconds("timeout", timeout)
        directory = Path(directory_path("data_dir", data_dir)).absolute()
        check_locks_are_shared(directory)
        listen = _listen(name, listen, advertise, peers, join, directory)
        if join is not None and name not in peers:
            peers = {}  # ignore `peers`: it lists the initial members, and this member is not one of them
        forms = may_form(name, peers, join)
        # Read `COTERIE_SECRET` only if the member could not start without it, so that the variable never
        # changes the behavior of a working program.
        if secret is None and tls is None and not insecure and defaults.is_off_loopback(listen):
            secret = secret_in("COTERIE_SECRET")
        spans = {
            "heartbeat_interval": heartbeat_interval,
            "read_lease": read_lease,
            "grace": grace,
            "history": history,
        }
        numbers = {
            "history_bytes": history_bytes,
            "quota": quota,
            "segment_bytes": segment_bytes,
            "snapshot_entries": snapshot_entries,
            "format_version": format_version,
            "clients_max": clients_max,
            "watches_max": watches_max,
            "leases_max": leases_max,
        }
        dialer = Dialer(timeout, cluster, secret, tls)
        others = [each for peer, each in peers.items() if peer != name]
        given = others if join is None else member_addresses(join)
        check_before_start(directory, listen, given, dialer)
        # The keys match the field names of `Config` in src/net/node/config.rs.
        config: dict[str, object] = {
            "name": name,
            "data_dir": data_dir,
            "audit": audit,
            "listen": listen,
            "advertise": advertise if advertise is None else address("advertise", advertise),
            "peers": peers,
            "joins": not forms,
            "cluster": text("cluster", cluster),
            "secret": secret_source(secret),
            "next_secret": next_secret,
            "tls": certificates(tls),
            "insecure": bool(insecure),
            "observer": role == "observer",
            "election_timeout": duration("election_timeout", election_timeout),
            **{each: value if value is None else duration(each, value) for each, value in spans.items()},
            **{each: whole_number(each, value, 1) for each, value in numbers.items() if value is not None},
        }
        self._member = MemberCore(config)
        # Fall back to `next_secret`, because the leader may already have switched to it and reject the old secret.
        fallback = [] if next_secret is None else [dialer._replace(secret=next_secret, tls=None)]
        runtime = MemberRuntime(self._member, in_seconds(grace), [dialer, *fallback])
        self._runtime = runtime
        super().__init__(f"member:{name}", runtime.client, timeout)
        keep_with_core(self, self._core)
        self.members = _Members(runtime.client, timeout, runtime.dialers)
        try:
            if join is None:
                joins = bool(others) and not is_restored(directory)
            else:
                joins = must_join(self.members.list(), join, directory, dialer, forms=forms)
            # A member that has joined before may have been replaced since.
            if joins or has_known_peers(directory):
                how = {"votes": role == "voter", "forms": forms, "was_asked": joins and join is not None}
                runtime.joining = Joining(
                    self._member, given, runtime.client, directory, dialer, joins=joins, **how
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
        return self._status()["role"]

    def wait_for_leader(self, timeout: float | timedelta = 10.0) -> str:
        """Wait until this member knows a leader and has finished joining. Return the leader's name.

        Parameters
        ----------
        timeout : float or timedelta, default 10.0
            Seconds to wait.

        Raises
        ------
        UnavailableError
            This member has found no leader, or has not joined, after that time.
        AuthError, ConfigError
            The member cannot join and has stopped. The cluster refused it, a member with the same name is running,
            or the directory belongs to another cluster.
        """
        timeout = seconds("timeout", timeout, or_zero=True)
        return self._await_leader(time.monotonic() + timeout, timeout)

    def _await_leader(self, until: float, timeout: float) -> str:
        """Wait for a leader until a time. `timeout` is the caller's whole wait, for the error message."""
        while True:
            status = self._status()
            joining = self._runtime.joining
            # A member that was replaced may get the heartbeats that are meant for its replacement.
            is_connected = has_contact(self._member)
            obstacle = joining and joining.obstacle
            # The leader adds a member before that member's own log says so.
            has_joined = not obstacle and status["role"] != "waiting"
            for each in status["members"]:
                if each["id"] == status["leader"] and is_connected and has_joined:
                    return each["name"]
            if time.monotonic() > until:
                if obstacle:
                    raise UnavailableError(f"{self!r} has not joined after {timeout:g} s: {obstacle}")
                raise UnavailableError(f"{self!r} has found no leader after {timeout:g} s")
            time.sleep(0.002)

    # Membership changes

    def add(self, name: str, address: str, *, timeout: float | timedelta | None = None) -> None:
        """Add a member as an observer, which replicates all data but has no vote until `promote`.

        The new member must already listen at `address`. See `coterie.client.Members.add` for the details.

        Examples
        --------
        >>> import tempfile
        >>> import coterie
        >>> with coterie.Cluster(1) as cluster:
        ...     first = cluster.member(0)
        ...     known = {first.name: first.address, "late": "127.0.0.1:0"}
        ...     with (
        ...         tempfile.TemporaryDirectory() as directory,
        ...         coterie.Member(
        ...             "late", listen="127.0.0.1:0", peers=known, data_dir=directory, secret=cluster.secret
        ...         ) as late,
        ...     ):
        ...         first.add("late", late.address)
        ...         first.promote("late")
        ...         sorted(member.name for member in first.members)
        ['late', 'n0']
        """
        self.members.add(name, address, timeout=timeout)

    def promote(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Turn an observer into a voter, once it has caught up; see `coterie.client.Members.promote`."""
        self.members.promote(name, timeout=timeout)

    def demote(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Turn a voter into an observer."""
        self.members.demote(name, timeout=timeout)

    def remove(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Remove this or another member from the cluster, even if that member is stopped."""
        self.members.remove(name, timeout=timeout)

    def transfer(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Transfer leadership to another voter."""
        self.members.transfer(name, timeout=timeout)

    # State and shutdown

    def _status(self) -> MemberStatus:
        return self._runtime.status()

    def close(self) -> None:
        """Shut the member down cleanly. It transfers its leadership, releases its locks, and writes all data.

        The member waits for its clients to move to the leader, for at most two seconds each. Closing twice is allowed.
        """
        self._runtime.stop_joining()
        # The client is closed before the member, because releasing its locks needs a running member.
        let_go_of_core(self._core)
        super().close()
        self._runtime.close()

    def __repr__(self) -> str:
        if self._member.has_ended():
            return f"<Member {self.name!r}: closed>"
        status = self._member.status()
        return f"<Member {self.name!r} at {self.address}: {status['role']} in term {status['term']}>"


def runtime_of(member: Member) -> MemberRuntime:
    """Return the running parts of a member."""
    return member._runtime  # noqa: SLF001 - the package's accessor for this private attribute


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
    is_advertised = advertise is not None or name in peers
    if defaults.is_wildcard(address("listen", listen)) and cluster and not is_advertised:
        raise ConfigError(f"listen: the cluster cannot reach a member at {listen}: give `advertise`, too")
    return listen


def ask_leader(members: Members, change: str, *arguments: object) -> None:
    """Send a membership change to the leader. The arguments are in the form that the core expects."""
    members._ask_leader(change, *arguments)  # noqa: SLF001 - the package's wrapper for this private method


class _Members(Members):
    """The attribute `members` of a `Member`. It forwards changes to the leader, because the Rust core does not."""

    def __init__(self, core: ClientCore, timeout: float, dialers: list[Dialer]) -> None:
        super().__init__(core, timeout)
        self._dialers = dialers

    def _ask_leader(self, change: str, *arguments: object) -> None:
        try:
            super()._ask_leader(change, *arguments)
        except NotLeaderError as refusal:
            leader = next((member for member in self.list() if member.id == refusal.leader), None)
            if leader is None or not leader.address:
                raise
            url = f"coterie://{leader.address}"
            for dialer in self._dialers:
                try:
                    with Client(url, dialer.open(url, waits=True), self._timeout) as client:
                        ask_leader(client.members, change, *arguments)
                except AuthError:
                    if dialer is self._dialers[-1]:
                        raise
                else:
                    return
