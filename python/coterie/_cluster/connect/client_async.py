"""The client of a cluster: `connect` and `Client`."""

from __future__ import annotations

import builtins
import functools
import os
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import timedelta
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, Self, TypeVar, cast, overload

import coterie._cluster.connect.recipes_async as recipes
from coterie._base import deferred, simulated
from coterie._base.durations import in_seconds
from coterie._base.exports import public
from coterie._cluster.client.arguments import File, refused, text, whole_number
from coterie._cluster.client.asyncio_cores import Core
from coterie._cluster.client.asyncio_primitives import (
    Shared,
    adapt_core,
    at_loop_end,
    first_revision,
    has_loop_ended,
)
from coterie._cluster.client.bases import Reentrance
from coterie._cluster.client.connections import (
    Connection,
    Origin,
    connection_of,
    connectors,
    opening,
    origin_of,
)
from coterie._cluster.client.contexts_async import BaseClient
from coterie._cluster.client.elections_async import Election
from coterie._cluster.client.holders import QUEUES_PREFIX, lock_infos
from coterie._cluster.client.keys import around_recipes, encoded, prefix_of, watched_keys
from coterie._cluster.client.leases_async import KeyLease, open_lease
from coterie._cluster.client.locks_async import Lock, RLock, RWLock, Semaphore
from coterie._cluster.client.members_async import Members
from coterie._cluster.client.roles_async import Roles
from coterie._cluster.client.values import Key, LockInfo, Status
from coterie._cluster.client.watches_async import Watch
from coterie._cluster.connect.directories import LocalDirectory
from coterie._cluster.connect.environment import DEFAULTS
from coterie._cluster.connect.following_cores import open_following
from coterie._cluster.connect.hosted_async import open_hosted
from coterie._cluster.connect.urls import capabilities_of, open_core, origin_for
from coterie._cluster.recipes.followers_async import Source, flush_all
from coterie._cluster.recipes.local_copies import at_fork, start_over
from coterie.exceptions import RequestError

if TYPE_CHECKING:
    # A recipe is imported by the method that opens it, so that a program starts sooner.
    from coterie._cluster.recipes.objects.calls_async import ObjectFollower
    from coterie._cluster.recipes.objects.objects_async import SharedCounter
    from coterie._cluster.recipes.queues.consumers_async import Siblings
    from coterie._cluster.recipes.services_async import ServiceFollower

_P = ParamSpec("_P")
_T = TypeVar("_T")

_RECIPES = ("barrier", "cached", "counter", "object", "queue", "rate_limit", "service", "shards")


@public("coterie.aio")
def connect(
    url: str | None = None,
    *,
    timeout: float | timedelta = DEFAULTS["timeout"],
    grace: float | timedelta | None = DEFAULTS["grace"],
    cluster: str = DEFAULTS["cluster"],
    secret: File | Literal[False] | None = None,
    tls: tuple[File, File, File] | None = None,
) -> Client:
    """Return a client of the cluster at `url`. The client connects when it sends its first request.

    Parameters
    ----------
    url
        The address of a cluster or of another backend:

        - ``coterie://host:port,host:port`` lists members of a cluster (see `Member`). One reachable member is
          enough. The client discovers the others, and prefers the leader.
        - ``local:DIRECTORY`` is a durable store for the processes of one user on one machine, with no server to
          start. One of the processes runs its member, and this call may start it. The rest of the address is a
          path, without percent-encoding. It takes no `cluster`, `secret` or `tls`. See :doc:`/local`.
        - ``memory:`` starts a single member in this process, without a disk or sockets. It runs the same
          state machine as a real member, and is meant for tests. It accepts and ignores `cluster`, `secret`
          and `tls`, so a test can use the program's own settings.
        - ``memory:name`` is one such member for all clients in this process that use the name. The member
          stops when its last client is closed.
        - ``etcd://host:port,host:port``, ``zookeeper://host:port,host:port`` and ``redis://host:port/0`` use
          those servers for keys, watches, locks and elections. The number is the Redis database. For TLS, use
          ``etcds://``, ``zookeepers://`` or ``rediss://``.
        - ``shm://name`` (shared memory) and ``file:///run/lock/app`` (a directory) offer only locks and
          elections, for the processes of one machine.

        If `url` is None, the address comes from ``COTERIE_URL``, and all omitted options also come from the
        environment. "Settings from the environment" in :doc:`/commands` lists the variables.
    timeout
        Seconds that each request may take, unless you pass a `timeout` to the method. Waiting for a lock has
        a separate limit.
    grace
        Seconds for which the client's locks outlive its process, if that is longer than the members' own `grace`.
        With None, they last until their `ttl` has passed.
    cluster
        The cluster's name.
    secret
        The shared secret that authenticates members and clients, or the path of a file that contains it, as
        for `Member`. False means no secret. On loopback, the default is the current user's secret file. For
        other addresses without `tls`, it comes from ``COTERIE_SECRET`` or ``COTERIE_SECRET_FILE``. A named
        secret from ``coterie roles secret NAME`` gives the client that name.
    tls
        The client's certificate, its private key, and the certificate of the certificate authority. Each is a
        path or bytes, in PEM format.

    Returns
    -------
    Client
        The client belongs to the event loop that first uses it, and to this process. A forked child, or a process that
        unpickles the client, opens its own connection. The pickle contains the secret. A ``memory:`` client cannot
        leave its process.

    Raises
    ------
    ConfigError
        If the address or a setting is invalid.
    StorageError
        If the data in a ``local:`` directory is damaged, or its disk is full.

    Notes
    -----
    A client whose URL lists only observers uses another member while they cannot complete a read within a second.
    It tries to return after pauses that grow to a minute. Once it has changed the membership, it follows the
    leader.

    A client finishes a write of 64 KiB or more before it moves to another member. It moves earlier only if
    its own member stops, is silent or is cut off, or still lags after half of the write's timeout.

    If an application under uWSGI connects at import, use ``--lazy-apps``. Otherwise a reload closes the master's
    files as if it were killed, and Coterie may log a panic about a bad file descriptor.

    :doc:`/backends` compares the guarantees of etcd, ZooKeeper, Redis and local files. These rules hold for all of them:

    - The server's certificate is verified against the authority in `tls`, or else against those that OpenSSL trusts.
      The three files of `tls` must be paths, not bytes.
    - `KeyValue.put_many` and deletions by prefix split work that is too large for one request. Each part takes effect
      separately, and may take `timeout` seconds.
    - Where there are keys, a transaction can require ``lock.key``, and deleting that key frees the lock.
    - The client replaces a connection that is silent for a third of `timeout`. After an outage longer than `ttl`, a
      waiting client joins the lock's queue again at the end.
    - With asyncio, each call blocks a background thread until it returns.

    On etcd:

    - The key of a lock or an election is its name, a slash and the ID of its lease, and ranges leave it out.
      They do show another program's key of that form if it has a value, as in a registry of services.
      ``etcdctl lock job`` and ``client.lock("job")`` exclude each other, as do a lock and an election of one name.
    - A `ttl` is in whole seconds, and at least 2. Each expiring key has a lease, whose time restarts with each new
      leader. The key can be read until etcd notices the end of that lease.
    - A request can be up to 1.5 MiB, and etcd's ``--max-request-bytes`` can raise that to at most 10 MiB. The write
      that fills etcd may take effect although it raises `QuotaError`.
    - `KeyValue.put_many` sets up to 128 keys in one revision. A watch gets these events in the order of their keys, and
      gets them all again if it is resumed in the middle.
    - Users log in with a name and a password. A client certificate must not have a common name (CN).

    On ZooKeeper:

    - All data is stored under ``/coterie``, inside the path of the address. The lock ``job`` shares its queue with
      kazoo's ``Lock`` at ``/coterie/locks/=job``. Create that node before you share it, because Coterie deletes the
      queues that it has created. The servers set a minimum and a maximum for `ttl`.
    - A value can be up to 300 kB, and listing works for up to about 10,000 keys.
    - Clients take turns to write. One that gets no turn within its `timeout` raises `UnavailableError`.
    - Each read waits for a majority of the servers, as a write does.

    On Redis:

    - A held lock is the key ``coterie:lock:NAME``, and an election is ``coterie:election:NAME``. An operator may delete
      such a key. Change the other keys that start with ``coterie:`` only through Coterie: ``coterie:tokens`` counts the
      fencing tokens, and the hash ``coterie:keys`` has each value after its two revisions and its version.
    - Reading and watching need the rights ``%R~coterie:* +@read +eval +evalsha +select +hello +info``. Writing and
      locking need ``~coterie:* +@read +@write +eval +evalsha +select +hello +info +ping +time``. Before Redis 7, write
      ``~`` for ``%R~``.
    - A server that may evict keys or has no append-only file raises `ConfigError`, unless the address has
      ``?accept=eviction`` or ``?accept=data-loss``. A read-only replica counts as an outage, for reads too.

    With ``file://`` and ``shm://``, asking for the leader locks the election's file for a moment. If the asking process
    is suspended just then, a campaign raises `UnavailableError` after `timeout`.

    The member of a ``local:`` directory has three spare ports. If other programs have taken all four, it chooses
    new ones, and the existing clients are closed.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         _ = await client.kv.put("color", "red")
    ...         async with client.lock("printer", timeout=10) as lock:
    ...             print(await client.kv.get("color"), lock.token)
    >>> asyncio.run(main())
    b'red' 3
    """
    timeout = in_seconds(timeout)
    grace = in_seconds(grace)
    origin = origin_for(Client, url, timeout=timeout, grace=grace, cluster=cluster, secret=secret, tls=tls)
    return open_client(origin)


def open_client(origin: Origin) -> Client:
    """Implement `connect`, once its arguments are completed."""

    def new_client() -> Client:
        if (process := simulated.current.process) is not None:
            return process.connect(Client, adapt_core, origin.options)
        client = origin.new_client(Client)
        connection_of(client).opened()  # so that wrong settings are reported here
        return client

    connectors[client := new_client()] = os.getpid(), new_client
    return client


@public("coterie.aio")
class Client(BaseClient):
    """A client of a cluster, for one event loop. Created by `coterie.aio.connect`.

    Attributes
    ----------
    kv : KeyValue
        The key-value store. Converting it to a dict, or calling its ``items``, reads the whole store.
    members : Members
        The cluster's members, with methods to add and remove them.
    roles : Roles
        The permissions to read, write, lock and administer.

    Notes
    -----
    Entering a closed client reopens it, together with its `kv`, locks, elections, queues, cached functions, shared
    objects and counters. Balancers follow its services again. A ``memory:`` store is then empty,
    unless another client has kept it open.

    A client and its `kv` can be forked and pickled, on every backend except ``memory:``. "Clients in other processes"
    in :doc:`/web-services` lists the objects that work in the other process.

    - A pickle contains the secret, any password in the address, and a private key that was passed as bytes. Shared
      objects and cached functions therefore refuse to store it in the cluster. Files are pickled as absolute paths.
    - A pickle, a copy and a forked child start with the addresses that were passed to `connect`.
    - Within a process, all pickles of one client unpickle to the same client. A process keeps the 16 clients that it
      unpickled most recently. Closing an unpickled client or a deep copy leaves the original open.
    - In the other process, a queue is a new consumer, and a shared object or a counter is reopened at its first use.
      To pickle a shared object, its ``factory`` and ``migrate`` must be picklable.
    - An unpickled asyncio client serves one ``asyncio.run`` after another. At the end of each run, it releases its
      locks and leases, and disconnects.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         revision = await client.kv.put("color", "red")
    ...         print(client, revision, (await client.status()).keys)
    >>> asyncio.run(main())
    Client('memory:') 2 1
    """

    def __init__(self, url: str, core: Core, timeout: float) -> None:
        super().__init__(url, core, timeout, capabilities_of(url))
        self._registered: set[ServiceFollower] = set()
        # The work queues, keyed by name and then by settings. Each queue keeps its inner dictionary alive.
        self._queues: weakref.WeakValueDictionary[str, Siblings] = weakref.WeakValueDictionary()
        self._counters: weakref.WeakValueDictionary[str, ObjectFollower] = weakref.WeakValueDictionary()
        self.members = Members(core, timeout)
        self.roles = Roles(core, self.kv, self._capabilities, timeout)

    @classmethod
    def _of(cls, origin: Origin, *, is_unpickled: bool = False) -> Self:
        """Return a client that opens its core at the first use in each process."""
        # An in-memory client cannot be sent to another process. That process would get its own empty store,
        # so its locks would not exclude any other process.
        is_portable = not capabilities_of(origin.url).is_in_memory
        open_inner = functools.partial(cls._open_core, origin)
        if origin.follows:
            open_inner = functools.partial(open_following, origin.url, open_inner)
        connection = Connection(origin, open_inner, has_loop_ended, is_portable=is_portable)
        client = cls(origin.url, cast("Core", connection), origin.options["timeout"])
        at_fork(client, Client._leave_parent, connection)
        if is_unpickled:
            # A pool worker's jobs share this client, but each may run its own event loop. Reset it when a loop ends.
            hook = weakref.WeakMethod(client._hook_loop_end)
            connection.on_open = lambda: (method := hook()) and method()
        return client

    @classmethod
    def _open_core(cls, origin: Origin) -> Core:
        if (directory := LocalDirectory.of(origin.url)) is not None:
            return open_hosted(directory, origin)
        return adapt_core(open_core(origin.url, **origin.options), origin.options["timeout"])

    def _hook_loop_end(self) -> None:
        if self._loop_hook is None:
            self._loop_hook = at_loop_end(weakref.WeakMethod(self._leave_loop))

    async def _leave_loop(self) -> None:
        connection = connection_of(self)
        self._loop_hook = None
        if not connection.is_closed():
            await connection.opened().close()
            connection.reset()
            start_over(connection, "this object belongs to an event loop that has ended")

    async def _reopen(self) -> None:
        connection = connection_of(self)
        with opening[0]:
            if connection.can_reopen():  # another thread may have been faster
                connection.reopen()
                hook = (
                    self._loop_hook
                )  # dropping it would close the client, as the end of its event loop does
                start_over(connection, "this object ended when its client was closed")
                self._loop_hook = hook
                connection.on_open()

    def lock(
        self, name: Key, *, ttl: float | timedelta = 10.0, timeout: float | timedelta | None = None
    ) -> Lock:
        """Return a cluster-wide lock.

        Parameters
        ----------
        name
            The lock's name. Keys, locks, elections, semaphores and read-write locks with the same name are
            independent of each other. So are the locks ``"tenant"`` and ``"tenant/42"``.
        ttl
            Time to live: seconds until the lock expires if the cluster stops hearing from this process, as
            after a power loss or in a network partition. If only the process dies, a directly connected member
            notices at once.
        timeout
            Seconds that `async with` waits for the lock before it raises `LockTimeoutError`. None means no
            limit.

        Notes
        -----
        A lock stays held until you release it, close its client or end the process, even if you keep no reference to
        either. "Locks" in :doc:`/coordination` explains how a lock can be lost.

        Each holder and each waiter has a key in the store, and the revision that created it is the fencing token. Reads
        and deletions by prefix skip these keys, unless the prefix names them.
        """
        return Lock(self._core, name, ttl, timeout, self._timeout, self._labels, self._held_locks)

    def rlock(
        self, name: Key, *, ttl: float | timedelta = 10.0, timeout: float | timedelta | None = None
    ) -> RLock:
        """Return a reentrant cluster-wide lock, which its owning task can acquire again.

        The parameters are those of `lock`. All objects that this client returns for the same name share one
        lock, which has the `ttl` of the first call.
        """
        lock = Lock(self._core, name, ttl, None, self._timeout, self._labels, self._held_locks)
        fresh = Reentrance(lock, self._reentered)
        with self._reentrances_lock:  # a weak dictionary's `setdefault` is not atomic
            return RLock(self._reentrances.setdefault(encoded(name), fresh), timeout)

    def rwlock(
        self, name: Key, *, ttl: float | timedelta = 10.0, timeout: float | timedelta | None = None
    ) -> RWLock:
        """Return a cluster-wide read-write lock. Acquire it with `reading()` or `writing()`.

        The parameters are those of `lock`. Requests are served in order, so a reader that arrives after a
        waiting writer also waits.
        """
        return RWLock(self._core, name, ttl, timeout, self._timeout, self._labels, self._held_locks)

    def semaphore(
        self,
        name: Key,
        permits: int,
        *,
        ttl: float | timedelta = 10.0,
        timeout: float | timedelta | None = None,
    ) -> Semaphore:
        """Return a cluster-wide semaphore, which has up to `permits` holders at a time.

        The other parameters are those of `lock`.

        Parameters
        ----------
        permits
            The maximum number of holders. All clients must pass the same number. While the semaphore is in
            use, a different number raises `RequestError`.
        """
        return Semaphore(self._core, name, permits, ttl, timeout, self._timeout)

    def rate_limit(self, name: str, n: int, *, per: float | timedelta) -> recipes.RateLimit:
        """Return a limit that lets at most `n` units pass in any `per` seconds, for each key, over all processes.

        Limits with the same `name` and `per` share their counts, and each compares them with its own `n`. A limit with
        another `per` counts separately. See :doc:`/rate-limits`.

        Raises
        ------
        RequestError
            If the backend has no keys that expire.
        """
        from coterie._cluster.recipes.rate_limits.limits_async import RateLimit

        return RateLimit(self, name, n, per)

    async def locks(self, prefix: Key = "", *, timeout: float | timedelta | None = None) -> list[LockInfo]:
        """Return the holders and waiters of the locks, semaphores and elections whose names start with `prefix`.

        The list is sorted by name, and then in the order of the requests. It is read at one revision. With roles,
        it has only the names that this client may read or lock.

        Raises
        ------
        RequestError
            If the backend is not Coterie's members.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client, client.lock("printer"):
        ...         print([(each.name, each.holds) for each in await client.locks()])
        >>> asyncio.run(main())
        [(b'printer', True)]
        """
        if not self._capabilities.has_members:
            raise RequestError(
                "only Coterie's members list their locks: connect to coterie:// or local:, or use this backend's own tools"
            )
        return lock_infos(await self.kv.range(QUEUES_PREFIX, timeout=timeout), encoded(prefix))

    def election(self, name: Key, *, ttl: float | timedelta = 10.0) -> Election:
        """Return a cluster-wide leader election. `ttl` is as for `lock`."""
        return Election(self._core, name, ttl, self._timeout)

    def watch(
        self,
        prefix: Key = "",
        start_revision: int | None = None,
        *,
        key: Key | None = None,
        exact: bool = False,
        previous: bool = False,
    ) -> Watch:
        """Watch the changes of all keys that start with `prefix`, or of one `key`.

        Parameters
        ----------
        prefix
            The prefix of the keys to watch. Locks are left out, and so are recipes unless it begins with ``coterie/``.
        key
            A single key to watch, instead of a prefix.
        start_revision
            The first revision to watch. By default, the watch reports changes
            from when `async with` is entered, or otherwise from when a member receives the request.
        exact
            Treat `prefix` as a single key. Prefer `key`, which does the same.
        previous
            Include the previous entry in each event, if the history still has that entry.

        Raises
        ------
        UnavailableError
            If `start_revision` is None and no quorum reported the current revision in time.
        """
        name, is_prefix = watched_keys(prefix, key, exact=exact)
        # Replace 0 with 1, the first revision. In a request, 0 means "from now on", which would skip the history.
        given = None if start_revision is None else max(whole_number("start_revision", start_revision), 1)
        start = first_revision(self._core, given, self._timeout)
        skips_recipes = is_prefix and bool(around_recipes(name, None, True))
        return Watch(self._core.watch(name, is_prefix, start, previous), skips_recipes=skips_recipes)

    async def mirror(self, prefix: Key) -> recipes.Mirror:
        """Return a read-only local copy of all keys that start with `prefix`. The copy stays up to date."""
        from coterie._cluster.recipes.inherited_async import InheritedFollower
        from coterie._cluster.recipes.mirror_views import MirrorView
        from coterie._cluster.recipes.mirrors_async import Mirror

        view = MirrorView(prefix)
        return Mirror(await InheritedFollower(self._context(), view.prefix, view).follow(), view)

    async def object(
        self,
        name: str,
        factory: type[_T] | Callable[[], _T],
        *,
        linearizable: bool = True,
        codec: Literal["pickle", "json"] = "pickle",
        version: int = 0,
        migrate: Callable[[Any, int], builtins.object] | None = None,
        replay: bool = False,
        check_methods: bool = True,
    ) -> Shared[_T]:
        """Open an object that several processes share, such as a dict or an instance of your own class.

        Parameters
        ----------
        name
            The object's name. All processes that use this name share the object.
        factory
            A class or a function that returns the initial object. The first change stores that initial state,
            so changing `factory` later does not reset the object. If your class gets another initial state each
            time, as with a random id, the first process that opens it stores its state.
        linearizable
            Whether reads see all changes that any process has completed. Each read then asks the cluster, so it raises
            during an outage, and is awaited in an event loop. It writes nothing, so it also works in a full store. With
            False, each process reads its own copy, which contains at least that process's changes.
        codec
            The format of the state and of the arguments, which must be the same in all processes. ``"json"``
            allows only plain data (numbers, strings, bytes, lists, tuples, sets, dicts, and the object's own
            class), and cannot run code when it is read.
        version
            Increase this number when the stored attributes need a migration. After the first change by this
            version, processes with a lower version raise `StoppedError`.
        migrate
            A function that takes the stored object and its lower version. It changes the object or returns a
            new object, and must be deterministic.
        replay
            Applies to stored calls that this process cannot be sure to repeat with the same effect, if no process
            stores their result within the client's `timeout`. These are calls of a built-in container that compare
            instances of a changed class, and calls that an earlier release of Coterie has stored for other code. By
            default, opening the object then raises `StoppedError`. With True, this process runs those calls with its
            own code, and skips those that it cannot read. It does not run calls of a later `version`, or calls of your
            methods that would have to run before `migrate`.
        check_methods
            Whether a call raises `ConfigError` if it changes a class attribute, because that change would be lost. This
            covers the program's classes in the state, too, and exempts only dunder names, descriptors, loggers and
            locks. A change inside a library's object, such as a session, goes unnoticed, and beyond an attribute's first
            4,000 elements only lengths are compared. Pass False if the attribute is only a cache.

        Returns
        -------
        SharedObject
            The shared object has the methods and operators of the object that `factory` returns. Methods marked with
            `coterie.client.reads` run on the local copy. Any other method of your class runs in the calling process,
            and again if another process has changed the object before the new state is stored.

        Notes
        -----
        If a stored value no longer fits its class, ``migrate`` finds a placeholder object in its place. The
        placeholder has the stored fields, or the ``name`` of the enum member. Replace or delete it. A removed class
        must stay importable until the migration has run.
        """
        from coterie._cluster.recipes.objects.objects_async import check_flags, open_object
        from coterie._cluster.recipes.objects.replicas import Replica

        modes = {"linearizable": linearizable, "replay": replay}
        check_flags(**modes, check_methods=check_methods)
        options: dict[str, Any] = {
            "codec": codec,
            "version": version,
            "migrate": migrate,
            "check_methods": check_methods,
        }
        replica = functools.partial(Replica, text("name", name), factory, **options)
        opener = methodcaller("object", name, factory, **options, **modes)
        shared = await open_object(Source(self, opener, os.urandom(16)), replica, **modes)
        return cast("Shared[_T]", shared)

    @overload
    async def counter(self, name: str, *, linearizable: Literal[True] = True) -> SharedCounter: ...
    @overload
    async def counter(self, name: str, *, linearizable: bool) -> Shared[SharedCounter]: ...
    async def counter(self, name: str, *, linearizable: bool = True) -> Any:
        """Open an integer that several processes share.

        `add` increases the counter and returns the total, and `value` reads it. A counter is a shared object,
        so hundreds of clients can add at once without retries. `linearizable` is as for `object`.
        See "Counters" in :doc:`/objects`.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         visits = await client.counter("visits")
        ...         _ = await visits.add(2)
        ...         print(await visits.add(), await visits.value)
        >>> asyncio.run(main())
        3 3
        """
        from coterie._cluster.recipes.counters import Tally
        from coterie._cluster.recipes.objects.calls_async import ObjectFollower
        from coterie._cluster.recipes.objects.objects_async import check_flags, shared_object
        from coterie._cluster.recipes.objects.replicas import Replica

        check_flags(linearizable=linearizable)
        follower = self._counters.get(text("name", name))
        if follower is None or not await follower.is_current():
            follower = ObjectFollower(self._context(), "counter", Replica(name, Tally))
            self._counters[name] = await follower.open()
        return shared_object(follower, Source(self, methodcaller("counter", name)), linearizable=linearizable)

    async def lease(self, ttl: float | timedelta = 10.0, *, outlasts_outages: bool = False) -> KeyLease:
        """Return a lease, which sets keys that are deleted when this process exits.

        Parameters
        ----------
        ttl
            As for `lock`.
        outlasts_outages
            Keep the keys through an outage of the members, however long it lasts. `KeyLease.lost` is then set
            only when a member reports that the lease has expired, and not while this process is disconnected.
        """
        return await open_lease(KeyLease, self._core, ttl, self._timeout, outlasts_outages=outlasts_outages)

    async def service(
        self, name: str, *, ttl: float | timedelta = 10.0, require: Mapping[str, str] | None = None
    ) -> recipes.Service:
        """Return the addresses of the processes that offer a service. This process can register its own address.

        `ttl` is the number of seconds for which an address stays listed after its machine loses power or its
        network connection. Use the same value in all processes. With `require`, such as ``{"zone": "eu-1"}``, the
        result has only the addresses that were registered with all of these labels.

        After the cluster is restored from a backup, ``coterie proxy`` keeps its old backends until the first server
        registers again. It then uses only the registered servers, so restart them all together.
        """
        from coterie._cluster.recipes.offers import checked_labels
        from coterie._cluster.recipes.services_async import Service, ServiceFollower

        labels = checked_labels("require", require)
        return Service(
            await ServiceFollower(self._context(), name, in_seconds(ttl), labels, self._registered).follow()
        )

    async def shards(
        self, name: str, shards: int | Iterable[int | str], *, ttl: float | timedelta = 10.0
    ) -> recipes.Shards:
        """Return a group of shards, each of which has at most one owner among the processes that run the group.

        Parameters
        ----------
        name
            The group's name.
        shards
            The number of shards, which are numbered from 0, or their names in any order. There may be up to 10,000.
        ttl
            Seconds until the shards of a paused or disconnected process go to the others, as for `lock`.

        Raises
        ------
        ConfigError
            If the group has another list of shards. See "Change the list" in :doc:`/shards`.
        RequestError
            If the backend has no leases.
        """
        from coterie._cluster.recipes.shards.shards_async import GroupFollower, Shards

        return Shards(await GroupFollower(self._context(), name, shards, ttl).follow())

    def queue(
        self,
        name: str,
        *,
        tries: int = 5,
        ttl: float | timedelta = 10.0,
        retry_delays: Iterable[float | timedelta] = (0, 0, 2, 8, 30, 120, 600),
    ) -> recipes.WorkQueue:
        """Return a work queue for consumers in several processes.

        The client returns the same object for the same name and settings.

        Parameters
        ----------
        name
            The queue's name.
        tries
            How many times an item is delivered before it moves to `WorkQueue.failures`. The consumer's
            setting applies, so use the same number for all consumers.
        ttl
            Seconds until the items of a paused or disconnected consumer go to other consumers.
        retry_delays
            Seconds to wait before the second try, the third try, and so on. The last number applies to all
            later tries. The item of a consumer that has died is available again without a delay.
        """
        from coterie._cluster.recipes.queues.consumers_async import QueueConsumer
        from coterie._cluster.recipes.queues.queues_async import queue_of

        if not isinstance(retry_delays, Iterable):
            raise refused("retry_delays", retry_delays, "a list of seconds, such as [1, 10, 60]")
        # Reuse the object for the same name and settings, because each object costs a lease and a watch.
        settings = tries, in_seconds(ttl), tuple(map(in_seconds, retry_delays))
        with self._reentrances_lock:
            siblings = self._queues.setdefault(name, weakref.WeakValueDictionary())
            consumer = siblings.get(settings)
            if consumer is None or consumer.failure is not None:
                opener = methodcaller("queue", name, tries=tries, ttl=ttl, retry_delays=settings[2])
                context = self._context()
                source = Source(self, opener) if origin_of(self._core) else None
                consumer = siblings[settings] = QueueConsumer(context, name, settings, siblings, source)
                if isinstance(self._core, Connection):  # also in memory, where the queue has no source
                    at_fork(consumer, QueueConsumer._start_over, self._core)  # noqa: SLF001 - only for this hook
            return queue_of(consumer)

    def barrier(self, name: str, parties: int, *, ttl: float | timedelta = 10.0) -> recipes.ClusterBarrier:
        """Return a barrier, at which processes wait until `parties` of them have arrived. `ttl` is as for `lock`."""
        from coterie._cluster.recipes.barriers_async import ClusterBarrier

        return ClusterBarrier(self._context(), name, parties, ttl)

    def cached(
        self,
        name: str,
        *,
        ttl: float | timedelta,
        stale: float | timedelta = 0.0,
        stale_on: type[Exception] | Iterable[type[Exception]] = (),
        budget: int | str = "64 MiB",
        ignore: Iterable[str] = (),
    ) -> Callable[[Callable[_P, Awaitable[_T]]], recipes.CachedFunction[_P, _T]]:
        """Return a decorator that caches a function's results for all processes.

        One process runs the function while the others wait for its result. If the function raises an
        exception, that process gets the exception, and the waiting callers run the function concurrently.

        The decorated function has three methods:

        - ``invalidate(*args, **kwargs)`` deletes the results for all arguments that equal these. A computation that
          is in progress returns its result to its caller, but does not store it.
          For a class method on Python 3.13 and later, pass the class as the first argument.
        - ``delete()`` does the same for all results under this name.
        - ``close()`` makes later calls in this process raise `StoppedError`. The results stay available to
          other processes.

        Parameters
        ----------
        name
            The name under which the results are stored. Functions with one name keep their own results. Arguments and
            results must be picklable.
        ttl
            Seconds for which a result is fresh, measured by the machines' clocks.
        stale
            Additional seconds for which callers get the old result while one caller computes a new result.
        stale_on
            If the function raises one of these exceptions within `stale`, its caller also gets the old result, and a
            warning is logged.
        budget
            The space for all results of this name, in bytes or like ``"1 GiB"``. The oldest results are evicted
            to stay within it. On Coterie's members, a cache also uses at most an eighth of the store's free space.
        ignore
            The names of parameters that do not affect the result, such as ``["self"]`` or a database connection. Their
            arguments need not be picklable. `invalidate` takes its arguments in the same positions as the function, so
            either pass any value for the ignored parameters, or pass the other arguments by name.

        Notes
        -----
        Two calls share a result only if their arguments have the same pickle, but ``invalidate(1)`` also deletes the
        results for ``1.0`` and ``True``. During an outage, each process computes its own results.
        "Cached functions" in :doc:`/services` has the details.

        A function is identified by its module and qualified name, and a lambda also by its code. The values that
        are bound to it at its first call count too: those of a closure or a ``partial``, and the instance of a
        bound method. Processes share results only if these are equal, which connections never are. So pass a value
        that differs in each process as an ignored argument. A script counts as the module that it would be imported
        as.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...
        ...         @client.cached("squares", ttl=60)
        ...         async def square(number):
        ...             print("computing")
        ...             return number**2
        ...
        ...         print(await square(3), await square(3))
        >>> asyncio.run(main())
        computing
        9 9
        """
        from coterie._cluster.recipes.caches.caches_async import cached

        return cached(self, name, ttl, stale, stale_on, budget, ignore)

    async def delete(
        self,
        kind: Literal["barrier", "cached", "counter", "object", "queue", "rate_limit", "service", "shards"],
        name: str,
    ) -> None:
        """Delete all stored data of a shared object, a queue or another recipe, without opening it.

        Processes that have a deleted object, counter or group of shards open get `StoppedError`. The consumers of a deleted
        queue continue with an empty queue. A rate limit forgets all its keys, for every `per`. A group of shards cannot be
        deleted while a process runs it.

        Parameters
        ----------
        kind
            The name of the method that opens the recipe.
        name
            The name that was passed to that method. Different kinds can use the same name independently.

        Notes
        -----
        A recipe's keys start with ``coterie/KIND/NAME/``. The name is percent-encoded as by
        ``urllib.parse.quote(name, safe="")``. For example, the keys of the object ``shop:prices`` start with
        ``coterie/object/shop%3Aprices/``. The `KIND` of a rate limit is ``rate_limits``.
        """
        if kind not in _RECIPES:
            raise refused("kind", kind, " or ".join(map(repr, _RECIPES)))
        prefix = prefix_of("rate_limits" if kind == "rate_limit" else kind, name)
        if kind == "shards" and (running := await self.kv.count(f"{prefix}processes/")):
            raise RequestError(
                f"the group {name!r} is still run by {running} of its processes, so its shards could get two owners: "
                "stop those first, and wait for the ttl of any that was killed"
            )
        await self.kv.delete(prefix=prefix)

    async def status(self, *, timeout: float | timedelta | None = None) -> Status:
        """Return the status of the cluster, as seen from the member to which the client is connected."""
        return await self._context().status(self._wait(timeout))

    async def compact(self, revision: int, *, timeout: float | timedelta | None = None) -> None:
        """Discard the history before `revision`.

        The cluster also compacts automatically after an hour, or earlier if the history takes more than an
        eighth of the quota.

        Raises
        ------
        CompactedError
            If the history before `revision` was already discarded, unless `revision` is the current revision.
        """
        await self._core.compact(whole_number("revision", revision, 1), self._wait(timeout))

    async def disarm(self, *, timeout: float | timedelta | None = None) -> None:
        """Clear the out-of-space alarm, so that a store that has reached its quota accepts new data again.

        A fully upgraded cluster does that by itself once it has enough room.

        Raises
        ------
        QuotaError
            If the store is still too full. Delete keys and then call `compact`, because the history counts
            toward the quota. Alternatively, increase the quota.

        Examples
        --------
        >>> import tempfile
        >>> import coterie
        >>> with (
        ...     tempfile.TemporaryDirectory() as directory,
        ...     coterie.Member("a", listen="127.0.0.1:0", data_dir=directory, quota=10_000) as member,
        ... ):
        ...     try:
        ...         for number in range(100):
        ...             member.kv[f"much/{number}"] = b"x" * 1000
        ...     except coterie.QuotaError:
        ...         deleted = member.kv.delete(prefix="much/")
        ...         member.compact(member.status().revision)
        ...         member.disarm()
        ...     member.kv["much"] = "no more"
        """
        await self._core.disarm(self._wait(timeout))

    async def close(self) -> None:
        """Release all locks and close the client. It is safe to call this method twice.

        Queue items that are in progress return to their queues without using up a try, and changed shared
        objects write a snapshot, however long that takes. If the cluster does not answer, closing takes at
        most two seconds, or about four if there is something to store. It then logs a warning for each missing
        snapshot.

        A closed client raises `StoppedError`, until you enter it again with `async with`.
        """
        if not self._core.is_closed():
            try:
                await flush_all(self._core)
            finally:
                await self._core.close()

    async def __aenter__(self) -> Self:
        if isinstance(self._core, Connection) and self._core.can_reopen():
            from coterie._cluster.recipes.services_async import resume_balancers

            await self._reopen()
            await resume_balancers(self._core)
        return self

    async def __aexit__(self, *_: builtins.object) -> None:
        await self.close()


deferred.modules += [
    "coterie._cluster.connect.interface_async",
    "coterie._cluster.recipes.caches.caches_async",
    "coterie._cluster.recipes.counters",
]
