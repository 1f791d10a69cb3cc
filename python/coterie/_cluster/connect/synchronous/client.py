"""The client of a cluster: `connect` and `Client`."""

from __future__ import annotations

import builtins
import functools
import os
import re
import threading
import weakref
from collections.abc import Callable, Iterable
from operator import methodcaller
from typing import Any, Literal, Self, SupportsIndex, cast

from coterie._base.exports import public
from coterie._cluster.client.arguments import File, refused, request_timeout, text, whole_number
from coterie._cluster.client.connections import Connection, Origin, origin_of
from coterie._cluster.client.keys import home_of, watched_keys
from coterie._cluster.client.mapping import KeyValue
from coterie._cluster.client.synchronous.elections import Election
from coterie._cluster.client.synchronous.leases import KeyLease, open_lease
from coterie._cluster.client.synchronous.locks import Lock, Reentrance, RLock, RWLock, Semaphore
from coterie._cluster.client.synchronous.members import Members
from coterie._cluster.client.synchronous.roles import Roles
from coterie._cluster.client.synchronous.watches import Watch
from coterie._cluster.client.threads import ClientCore, adapt_core, at_loop_end, first_revision
from coterie._cluster.client.values import Key, Status, status_of
from coterie._cluster.connect.environment import DEFAULTS, cluster_url, completed
from coterie._cluster.connect.urls import anchored, open_core
from coterie._cluster.recipes.counters import Tally
from coterie._cluster.recipes.replicas import Replica
from coterie._cluster.recipes.synchronous.barriers import ClusterBarrier
from coterie._cluster.recipes.synchronous.caches import cached, origins
from coterie._cluster.recipes.synchronous.calls import ObjectFollower
from coterie._cluster.recipes.synchronous.mirrors import Mirror, Source, at_fork, flush, renew_copies
from coterie._cluster.recipes.synchronous.objects import open_object, portable, shared_object
from coterie._cluster.recipes.synchronous.queues import WorkQueue
from coterie._cluster.recipes.synchronous.services import Service

_RECIPES = ("barrier", "cached", "counter", "object", "queue", "service")


def connect(
    url: str | None = None,
    *,
    timeout: float = DEFAULTS["timeout"],
    grace: float | None = DEFAULTS["grace"],
    cluster: str = DEFAULTS["cluster"],
    secret: File | Literal[False] | None = None,
    tls: tuple[File, File, File] | None = None,
) -> Client:
    """Return a client of the cluster at `url`. The client connects when it sends its first request.

    Parameters
    ----------
    url
        ``coterie://host:port,host:port`` lists members of a cluster (see `Member`); one reachable member is
        enough. ``memory:`` starts a single member in a thread of this process, with the same state machine as
        a real member; it is meant for tests. All clients in this process that use ``memory:name`` share one
        member, which ends when the last of them is closed. It needs no `cluster`, `secret` or `tls`, and accepts
        them, so that a test can use the program's own settings.

        Other services can store keys, watches, locks and elections: ``etcd://host:port,host:port``,
        ``zookeeper://host:port,host:port`` and ``redis://host:port/0``. An s after the scheme's name
        (``etcds://``) means TLS. Two more schemes offer only locks and elections, between the processes of
        this machine: ``shm://name`` in shared memory, and ``file:///run/lock/app`` in a directory.

        None: the address is ``COTERIE_URL``. Only then the options that the call leaves out come from the environment,
        too: ``COTERIE_TIMEOUT``, ``COTERIE_GRACE``, ``COTERIE_CLUSTER``, ``COTERIE_SECRET`` or ``COTERIE_SECRET_FILE``,
        and ``COTERIE_TLS_CERTIFICATE`` with ``COTERIE_TLS_KEY`` and ``COTERIE_TLS_AUTHORITY``.
    timeout
        Seconds that each request may take, unless the method is given its own `timeout`. Waiting for a lock
        has a separate limit.
    grace
        Seconds without a connection to the cluster after which a lock counts as lost. Use the same value as
        the members' `grace`: after that time, members release the locks of a client whose connection has
        ended. If connecting again takes longer, the client and the members agree on a longer time, unless this
        is 0. None: a lock is lost only when its time to live has passed.
    cluster
        The cluster's name.
    secret
        The shared secret with which members and clients authenticate, or the path of a file that contains it,
        as for `Member`; False: no secret. By default, on loopback, the secret file of this user. A named secret
        from ``coterie roles secret NAME`` gives the client that name.
    tls
        Certificate, private key, and certificate of the authority that signed all certificates, in PEM: paths
        or bytes.

    Returns
    -------
    Client
        Threads may share it. It belongs to this process: a forked child, or a process that
        unpickles it, gets a connection of its own. The pickle holds the secret. A client of ``memory:`` cannot leave
        its process.

    Raises
    ------
    ConfigError
        If the address or a setting is invalid.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     _ = client.kv.put("color", "red")
    ...     with client.lock("printer", timeout=10) as lock:
    ...         print(client.kv.get("color"), lock.token)
    b'red' 3
    """
    options: dict[str, Any] = {
        "timeout": timeout,
        "grace": grace,
        "cluster": cluster,
        "secret": secret,
        "tls": tls,
    }
    if url is None:
        options = completed(url := cluster_url(), **options)
    origin = Origin(Client, url, anchored(options))

    def new_client() -> Client:
        # Another process would find an empty store in its own memory, with locks that exclude nobody.
        if str(url).startswith("memory:"):
            return Client(origin.url, _open(origin), origin.options["timeout"])
        client = Client._of(origin)
        cast("Connection", client._core).opened()  # so that wrong settings are reported here
        return client

    origins[client := new_client()] = os.getpid(), new_client
    return client


def _open(origin: Origin) -> ClientCore:
    return adapt_core(open_core(origin.url, **origin.options), origin.options["timeout"])


@public("coterie.client")
class Client:
    """A client of a cluster. Made by `coterie.connect`; threads may share it.

    Attributes
    ----------
    kv : KeyValue
        Keys and values.
    members : Members
        The members of the cluster, and changes of the membership.
    roles : Roles
        Who may read, write, lock and administer.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     revision = client.kv.put("color", "red")
    ...     print(client, revision, client.status().keys)
    Client('memory:') 2 1
    """

    def __init__(self, url: str, core: ClientCore, timeout: float) -> None:
        self._url, self._core, self._timeout = url, core, timeout
        # Weak, so that a program that uses many names keeps no state for each. `_reentered` keeps those alive
        # that are held.
        self._reentrances: weakref.WeakValueDictionary[bytes, Reentrance] = weakref.WeakValueDictionary()
        self._reentrances_lock = threading.Lock()
        self._reentered: set[Reentrance] = set()
        self._registered: set[object] = set()
        # By name, and then by settings. Each queue keeps the inner dictionary of its name alive.
        self._queues: weakref.WeakValueDictionary[str, weakref.WeakValueDictionary[Any, WorkQueue]]
        self._queues = weakref.WeakValueDictionary()
        self._counters: weakref.WeakValueDictionary[str, ObjectFollower] = weakref.WeakValueDictionary()
        self.kv = KeyValue(self._core, timeout)
        self.members = Members(self._core, timeout)
        self.roles = Roles(self._core, self.kv, str(url))
        # The copies of unpickled shared objects, for the next thread.
        self._reopened: dict[bytes, ObjectFollower] = {}
        self._loop_hook: builtins.object = None

    @classmethod
    def _of(cls, origin: Origin) -> Self:
        """Return a client that opens its core at the first use in each process."""
        core: Any = Connection(origin, functools.partial(_open, origin))
        client = cls(origin.url, core, origin.options["timeout"])
        at_fork(client, Client._leave_parent)
        return client

    def _serve_successive_loops(self) -> None:
        """Begin anew after each event loop: the threads of a chunk share one unpickled client, and each may run a loop."""
        reference = weakref.ref(self)

        def on_open() -> None:
            if (client := reference()) is not None and client._loop_hook is None:
                client._loop_hook = at_loop_end(weakref.WeakMethod(client._leave_loop))

        cast("Connection", self._core).on_open = on_open

    def _leave_loop(self) -> None:
        connection = cast("Connection", self._core)
        if not connection.is_closed():
            connection.opened().close()
            connection.reset()
            renew_copies(self)

    def _leave_parent(self) -> None:
        """Forget, in a forked child, what the parent process holds; likewise after an event loop."""
        self._loop_hook = None
        self._reentrances_lock = threading.Lock()
        for reentrance in self._reentered:
            reentrance.counts.clear()
        self._reentered.clear()
        self._reopened.clear()

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        if (origin := origin_of(self._core)) is not None:
            return Origin.client, (origin,)
        return super().__reduce_ex__(protocol)  # the core refuses

    def lock(self, name: Key, *, ttl: float = 10.0, timeout: float | None = None) -> Lock:
        """Return a cluster-wide lock.

        Parameters
        ----------
        name
            The lock's name. Keys and elections with the same name are independent of the lock.
        ttl
            Time to live: seconds until the lock expires if the cluster cannot tell that this process has
            ended, as when the machine loses power or the network is cut. If only the process dies, the
            cluster notices at once.
        timeout
            Seconds that `with` waits for the lock before it raises `LockTimeoutError`; None: no limit.
        """
        return Lock(self._core, name, ttl, timeout, self._timeout)

    def rlock(self, name: Key, *, ttl: float = 10.0, timeout: float | None = None) -> RLock:
        """Return a cluster-wide lock that its owning thread may acquire again. Parameters are as for `lock`.

        All objects that this client returns for the same name share one lock, with the `ttl` of the first
        call.
        """
        fresh = Reentrance(Lock(self._core, name, ttl, None, self._timeout), self._reentered)
        # A name as text and the same name as bytes are one lock.
        key = name.encode() if isinstance(name, str) else name
        with self._reentrances_lock:  # a weak dictionary's `setdefault` is not atomic
            return RLock(self._reentrances.setdefault(key, fresh), timeout)

    def rwlock(self, name: Key, *, ttl: float = 10.0, timeout: float | None = None) -> RWLock:
        """Return a cluster-wide read-write lock, to be held with `reading()` or `writing()`.

        Parameters are as for `lock`. All members must run a release that has these locks.
        """
        return RWLock(self._core, name, ttl, timeout, self._timeout)

    def semaphore(
        self, name: Key, permits: int, *, ttl: float = 10.0, timeout: float | None = None
    ) -> Semaphore:
        """Return a cluster-wide semaphore, which has up to `permits` holders at a time.

        The others are as for `lock`. All members must run a release that has semaphores.

        Parameters
        ----------
        permits
            The same for all who use the semaphore: while it is in use, another number is refused with a
            `RequestError`.
        """
        return Semaphore(self._core, name, permits, ttl, timeout, self._timeout)

    def election(self, name: Key, *, ttl: float = 10.0) -> Election:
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
        """Watch the changes of all keys that begin with `prefix`, or of one `key`.

        Parameters
        ----------
        prefix
            The beginning of the keys to watch; all by default.
        key
            A single key to watch, instead of a prefix.
        start_revision
            The first revision to watch.
            None: from now on.
        exact
            Treat `prefix` as a single key. For programs written for release 0.1; new programs use `key`.
        previous
            Include the entry before each change in its event, if the history still has that entry.

        Raises
        ------
        UnavailableError
            If `start_revision` is None and no quorum reported the present revision in time.
        """
        keys = watched_keys(prefix, key, exact=exact)
        if start_revision is not None:
            # Revisions begin with 1. In requests, 0 stands for the next revision, and would skip the history.
            start_revision = max(whole_number("start_revision", start_revision), 1)
        start = first_revision(self._core, start_revision, self._timeout)
        return Watch(self._core.watch(*keys, start, previous))

    def mirror(self, prefix: Key) -> Mirror:
        """Return a read-only mapping with a copy of all keys that begin with `prefix`, which stays current."""
        return Mirror(self._core, self.kv, prefix, self._timeout)._follow()

    def object(
        self,
        name: str,
        factory: Callable[[], Any],
        *,
        linearizable: bool = False,
        codec: Literal["pickle", "json"] = "pickle",
        version: int = 0,
        migrate: Callable[[Any, int], Any] | None = None,
        replay: bool = False,
    ) -> Any:
        """Open an object that several processes share, such as a dict or one of a class of your own.

        Parameters
        ----------
        name
            The name of the object: all processes that use it share the object.
        factory
            Returns the object as it is before the first change, such as a class. The first change stores what it has
            returned.
        linearizable
            Whether calls that only read see all changes that any process has completed before. Each then asks the cluster, and writes nothing. By default each process reads its own copy, which contains at least the changes that
            this process has made.
        codec
            How calls and the object are stored; the same in all processes. ``"json"`` allows only plain data (numbers,
            text, bytes, lists, tuples, sets, dicts, and the object's own class), but reading it can run no code.
        version
            Raise it when the stored attributes need a migration. With the first change by this version, processes
            with a lower one stop.
        migrate
            Called with the object and the lower version in which it is stored. It changes the object or returns a new
            one, and must do the same in all processes.
        replay
            What to do if the latest calls were made with other code, and no process has stored their result within the
            client's `timeout`: raise `StoppedError`, or repeat them with this code. That may change their effect, and
            skips those that cannot be read or whose method is gone.

        Returns
        -------
        SharedObject
            It has the methods and operators of what `factory` returns. Methods that `coterie.client.reads` marks
            read; all others are called in every process that has opened the object, in the same order. So what
            they do may depend on nothing but the object and their arguments.
        """
        replica = functools.partial(Replica, text("name", name), factory, codec, version, migrate)
        modes = {"linearizable": linearizable, "replay": replay}
        shared = open_object(self._core, self.kv, replica, self._timeout, **modes)
        opener = methodcaller("object", name, factory, codec=codec, version=version, migrate=migrate, **modes)
        return portable(shared, Source(self, opener, os.urandom(16)))

    def counter(self, name: str) -> Any:
        """Open a number that several processes share: `add` adds to it and returns the sum, `value` reads it.

        It is a shared object, so hundreds of clients can add at once, and nobody has to try again.

        Examples
        --------
        >>> import coterie
        >>> with coterie.connect("memory:") as client:
        ...     visits = client.counter("visits")
        ...     _ = visits.add(2)
        ...     print(visits.add(), visits.value)
        3 3
        """
        follower = self._counters.get(text("name", name))
        if follower is None or not follower.is_current():
            follower = ObjectFollower(self._core, self.kv, "counter", Replica(name, Tally), self._timeout)
            self._counters[name] = follower.open()
        return portable(shared_object(follower), Source(self, methodcaller("counter", name)))

    def lease(self, ttl: float = 10.0, *, outlasts_outages: bool = False) -> KeyLease:
        """Return a lease, which sets keys that vanish with this process.

        Parameters
        ----------
        ttl
            As for `lock`.
        outlasts_outages
            Keep the keys through an outage of the members of any length. `KeyLease.lost` is then set only when a member
            reports the end, and not while this process is cut off.
        """
        return open_lease(self._core, ttl, self._timeout, outlasts_outages=outlasts_outages)

    def service(self, name: str, *, ttl: float = 10.0) -> Service:
        """Return the addresses at which processes offer a service. This process can add its own.

        `ttl` is as for `lock`: it says how long the address of a machine stays that has lost its power.
        """
        service = Service(self._core, self.kv, name, ttl, self._timeout, self._registered)
        return service._follow()

    def queue(
        self,
        name: str,
        *,
        tries: int = 5,
        ttl: float = 10.0,
        retry_delays: Iterable[float] = (0, 0, 2, 8, 30, 120, 600),
    ) -> WorkQueue:
        """Return a queue of work for consumers in several processes.

        Parameters
        ----------
        name
            The name of the queue.
        tries
            How often an item is taken from the queue before it becomes one of the `failures`. Use the same for all
            consumers.
        ttl
            As for `lock`: seconds until the items of a consumer whose machine has lost its power go to others.
        retry_delays
            Seconds between the first try that fails and the second, the second and the third, and so on. The last
            number also serves for all later tries.
        """
        if not isinstance(retry_delays, Iterable):
            raise refused("retry_delays", retry_delays, "a list of seconds, such as [1, 10, 60]")
        # One object for each name, because each is a consumer with a copy of the queue.
        settings = tries, ttl, tuple(retry_delays)
        with self._reentrances_lock:
            same = self._queues.get(name)
            if same is None:
                same = self._queues[name] = weakref.WeakValueDictionary()
            queue = same.get(settings)
            if queue is None or queue._failure is not None:
                initialize = methodcaller(
                    "__init__",
                    self._core,
                    self.kv,
                    name,
                    settings,
                    self._timeout,
                    siblings=same,
                    url=str(self._url),
                )
                initialize(queue := WorkQueue.__new__(WorkQueue))
                opener = methodcaller("queue", name, tries=tries, ttl=ttl, retry_delays=settings[2])
                queue._make_portable(Source(self, opener), initialize)
                same[settings] = queue
        return queue

    def barrier(self, name: str, parties: int, *, ttl: float = 10.0) -> ClusterBarrier:
        """Return a barrier, where processes wait until `parties` of them have arrived. `ttl` is as for `lock`."""
        return ClusterBarrier(self._core, self.kv, name, parties, ttl, self._timeout)

    def cached(self, name: str, *, ttl: float, stale: float = 0.0) -> Callable[[Any], Any]:
        """Return a decorator: one process calls the function, and the results serve all for `ttl` seconds.

        While one process computes, the others wait for that result. If it fails, the exception is raised there,
        and another one computes. While the cluster is away, each process computes for itself. The decorated function
        works in forked children, and has the methods ``invalidate(*args, **kwargs)``, ``delete()`` and ``close()``.

        Parameters
        ----------
        name
            The name under which the results are stored, by the function's arguments. Results and arguments must be
            picklable.
        ttl
            Seconds for which a result is used, by the clocks of the machines.
        stale
            Seconds for which an older result is used after that, while another process computes a new one.

        Examples
        --------
        >>> import coterie
        >>> with coterie.connect("memory:") as client:
        ...
        ...     @client.cached("squares", ttl=60)
        ...     def square(number):
        ...         print("computing")
        ...         return number**2
        ...
        ...     print(square(3), square(3))
        computing
        9 9
        """
        return cached(self, name, ttl, stale)

    def delete(
        self, kind: Literal["barrier", "cached", "counter", "object", "queue", "service"], name: str
    ) -> None:
        """Delete all that the cluster stores for a shared object, a queue or the like, without opening it.

        Processes that have a deleted object or counter open get `StoppedError`. The consumers of a queue go on
        with an empty one.

        Parameters
        ----------
        kind
            The name of the method that opens it.
        name
            The name that this method was given.
        """
        if kind not in _RECIPES:
            raise refused("kind", kind, " or ".join(map(repr, _RECIPES)))
        self.kv.delete(prefix=home_of(kind, name))

    def status(self, *, timeout: float | None = None) -> Status:
        """Return the status of the cluster, as seen from the member to which the client is connected."""
        wait = request_timeout(timeout, self._timeout)
        return status_of(self._core.member_status(wait), self._core.store_status(wait))

    def compact(self, revision: int, *, timeout: float | None = None) -> None:
        """Discard the history before `revision`.

        The cluster also compacts by itself: after an hour, or earlier when the history takes more than an
        eighth of the quota.

        Raises
        ------
        CompactedError
            If the history before `revision` was discarded already, unless `revision` is the present one.
        """
        revision = whole_number("revision", revision, 1)
        self._core.compact(revision, request_timeout(timeout, self._timeout))

    def disarm(self, *, timeout: float | None = None) -> None:
        """Clear the out-of-space alarm, so that the store accepts new data again after it reached its quota.

        Raises
        ------
        QuotaError
            If the store is still too full. Delete keys and then `compact`, because the history counts towards
            the quota; or restart the members with a greater `quota`.

        Examples
        --------
        >>> import tempfile
        >>> import coterie
        >>> with (
        ...     tempfile.TemporaryDirectory() as folder,
        ...     coterie.Member("a", listen="127.0.0.1:0", data_dir=folder, quota=10_000) as member,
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
        self._core.disarm(request_timeout(timeout, self._timeout))

    def close(self) -> None:
        """Release all locks and close the client. Closing it twice is allowed.

        Items of queues that are in progress go back, without counting as a try, and changed shared objects are
        stored. If the cluster does not answer, all this takes at most two seconds, or four if there is something to store.
        """
        if not self._core.is_closed():
            try:
                flush(self._core)
            finally:
                self._core.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: builtins.object) -> None:
        self.close()

    def __repr__(self) -> str:
        url = re.sub(r"//[^/@]*@", "//***@", self._url)  # without the user's name and password
        return f"{type(self).__name__}({url!r}{', closed' if self._core.is_closed() else ''})"
