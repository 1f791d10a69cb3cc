"""The public interface of shared objects. The module `calls` keeps their copies up to date."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Self, cast

from coterie._base.exports import public
from coterie._cluster.client.arguments import checked_flag
from coterie._cluster.client.asyncio_primitives import OPERATORS_WAIT
from coterie._cluster.client.connections import keep, opening
from coterie._cluster.client.contexts_async import BaseClient, context_of
from coterie._cluster.recipes.followers_async import Source
from coterie._cluster.recipes.local_copies import at_fork
from coterie._cluster.recipes.objects.calls_async import ObjectFollower
from coterie._cluster.recipes.objects.changes_async import StateFollower
from coterie._cluster.recipes.objects.methods import Arguments, Keywords, class_attribute
from coterie._cluster.recipes.objects.proxies import Proxy, class_for
from coterie._cluster.recipes.objects.replicas import Replica
from coterie.exceptions import AuthError, StoppedError

# The local copies of unpickled shared objects, kept so that later pool jobs can reuse them. The outer key is
# the unpickled client, and the inner key is the object's `Source.token`.
_reopened: weakref.WeakKeyDictionary[BaseClient, dict[bytes, ObjectFollower]] = weakref.WeakKeyDictionary()


@public("coterie.aio")
class SharedObject(Proxy):
    """An object that several processes share. Created by `coterie.aio.Client.object`.

    It has the methods and operators of its class. A call that changes the object takes effect once, and returns
    when its change is stored. A call that only reads
    sees all changes that were completed before it, unless the object was opened with ``linearizable=False``. No call
    overlaps with another. ``prices["tea"] += 1`` is two calls, so it needs a lock.

    ``await shared.synced()`` waits for all completed changes, and returns the same object with
    ``linearizable=False``. ``async with`` closes the object at the end of the block, and so does ``close()``. If the
    object's class has an attribute named ``synced`` or ``close``, you get that instead. `repr` shows the local copy.

    `copy.copy` and `copy.deepcopy` return a plain local object. To share the object with another process, pickle it.
    "Shared objects" in :doc:`/objects` has the rules for methods and migrations.

    Notes
    -----
    Results
        Results are copies. The containers, arrays and instances of your classes that the object holds are read-only, and
        new values are plain. A read-only value compares, hashes, prints and pickles like the plain one; its class is a
        subclass with the same name. A pydantic model keeps its exact class, unless it combines
        ``validate_assignment`` with a root, extra fields or revalidation. An array raises `ValueError`, even for
        ``+=``. Nothing detects changes to other copies, such as data frames, or changes by `heapq`. A function works
        on a copy, too. A bound method in an attribute or a property raises `ConfigError` if it changes that copy. A
        generator runs to its end within the call, and you get an iterator over its items, or only its exception.
    Arguments
        A call is refused if its arguments cannot be unpickled. A shared object is passed as a copy of its contents.
        Built-in containers refuse to store a counter; your own methods get an object with its current ``value``.
        A copy of a counter keeps its value, and its ``add`` raises `TypeError`.
    Sets
        Methods of built-in classes, such as ``extend``, take a set in the caller's order. ``pop()`` on a shared set
        scans it, and removes the smallest element, or else one on which all processes agree.
    Unreadable values
        If a process lacks the class of a value, it raises `StoppedError` as long as the object contains that value.
        In a dict, only reading that entry fails. If a dict's values need a migration, only the calls that read them
        fail; if its keys do, the whole dict stops. Other processes are not affected.
    Your own methods
        A method that is interrupted, as by Ctrl-C or `SystemExit`, changes nothing. Calls that one process makes at the
        same time share a write, and may run in another thread, with their callers' context variables. A method runs
        once more if it adds the first instance of a class that has class attributes. The `functools.cache` of a method
        is emptied after each change.
    Changed classes
        The order of fields and enum members, ``slots=True`` and the numbers from ``auto()`` do not matter. A class
        with its own ``__setstate__`` or ``__reduce__`` follows the rules of pickle. A new attribute gets its value
        after ``migrate`` has run; an attribute that a method has deleted stays deleted. The default of a new field
        must be the same in all processes. If two stored keys become equal, the object raises `StoppedError`.
    Migrations
        ``migrate`` gets the object after all calls of the earlier version. Its result is stored, unless the store is
        full or the process may only read. If the earlier version makes further calls, ``migrate`` is needed again.
    Built-in classes
        Every process repeats the calls of a container from `builtins`, `collections` or `array`. So the ``key`` of
        ``sort`` must give the same result in all of them. A new ``version`` runs the old version's calls, and then
        migrates. If a call has compared instances of a class whose fields have changed since, a process waits until
        one with the old fields has stored the result.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         prices = await client.object("prices", dict)
    ...         await prices.update(tea=3, milk=1)
    ...         print(await prices.pop("milk"), prices)
    >>> asyncio.run(main())
    1 <SharedObject 'prices': {'tea': 3}>
    """

    __slots__ = ("_opener", "_source")
    _follower: ObjectFollower
    _source: Source | None
    #: Opens the same object on another client, as each process of a simulated test needs to.
    _opener: Callable[[Any], Any]

    def __new__(
        cls, kind: type, follower: ObjectFollower | None, source: Source | None, *, reads_locally: bool
    ) -> Self:
        """Return an instance of the subclass for `kind`. Without a follower, it opens its copy at its first use."""
        subclass = class_for(SharedObject, kind, reads_locally=reads_locally, operators_wait=OPERATORS_WAIT)
        self: Self = object.__new__(subclass)
        object.__setattr__(self, "_source", source)
        if follower is None:
            self._detach()
        else:
            self._attach(follower)
        if source is not None:
            at_fork(self, SharedObject._leave_parent, context_of(source.client).core)
        return self

    async def __aenter__(self) -> Self:
        if class_attribute(self._kind, "__exit__") is not None:
            raise TypeError(
                f"a with block would close the shared object, and not call the `__exit__` of {self._kind.__name__}: "
                "remove the with statement, because the object closes with its client"
            )
        if not self._is_attached:
            await self._reopen()
        return self

    async def __aexit__(self, *_: object) -> None:
        follower = self._follower
        if follower.lingers:  # other callers of `counter` may use the same copy
            follower.linger.end()
            return
        try:
            if follower.is_dirty():
                with contextlib.suppress(AuthError):
                    await follower.flush()
        finally:
            follower.stop(repr(follower.replica.name))

    _close = __aexit__

    def __reduce_ex__(self, protocol: object) -> str | tuple[object, ...]:
        if self._source is None:
            return self._follower.__reduce_ex__(protocol)  # raises TypeError
        return _unpickled, (self._source, self._kind, self._reads_locally)

    async def _reopen(self) -> ObjectFollower:
        """Give this object a copy that has all changes so far. All objects from the same pickle share that copy."""
        client, opener, token = cast("Source", self._source)
        follower = _reopened.setdefault(client, {}).get(token)
        if follower is not None:
            try:
                await follower.update()
            # The copy was closed or deleted, or belongs to the parent process or to an earlier event loop.
            except StoppedError:
                follower = None
        if follower is None:
            opened: SharedObject = await opener(client)
            follower = opened._follower
            if token:  # counters have no token, because the client caches them itself
                keep(_reopened[client], token, follower)
        # If another caller has attached a copy meanwhile, keep that copy, because it has that caller's changes.
        with opening[0]:
            if not self._is_attached:
                self._attach(follower)
        return self._follower

    async def _synced(self) -> SharedObject:
        """Wait for all completed changes, and return this object with local reads."""
        if self._is_attached:
            await self._follower.update()
        else:
            await self._reopen()
        return self._with_reads(reads_locally=True)

    def _with_reads(self, *, reads_locally: bool) -> SharedObject:
        """Return another object for the same copy."""
        shared = SharedObject(self._kind, self._follower, self._source, reads_locally=reads_locally)
        if self._source is None:
            object.__setattr__(shared, "_opener", self._opener)
        return shared

    async def _copy_latest(self) -> object:
        await self._synced()
        return self._local_copy()

    async def _update_and_call(
        self, outdated: list[Any], name: str, args: Arguments, named: Keywords
    ) -> object:
        """Open this object if needed, and bring the shared objects among the arguments up to date. Then call."""
        if not self._is_attached:
            await self._reopen()
        for each in outdated:
            await each._synced()  # noqa: SLF001 - the same class
        return await self._dispatch(name, args, named)


if TYPE_CHECKING:

    class SharedCounter(SharedObject):
        """What type checkers see of a counter: a shared object with the methods of `counters.Tally`."""

        @property
        def value(self) -> Awaitable[int]:
            """The total."""

        async def add(self, number: int = 1) -> int:
            """Add a number, and return the total."""

        def __int__(self) -> int: ...
        def __lt__(self, other: object) -> bool: ...
        def __le__(self, other: object) -> bool: ...
        def __gt__(self, other: object) -> bool: ...
        def __ge__(self, other: object) -> bool: ...
        def __eq__(self, other: object) -> bool: ...
        def __hash__(self) -> int: ...

else:
    SharedCounter = SharedObject


def _unpickled(source: Source, kind: type, reads_locally: bool) -> SharedObject:
    # Do not send a request yet. If unpickling fails in a `multiprocessing` worker, the worker's job is lost.
    return SharedObject(kind, None, source.if_portable(), reads_locally=reads_locally)


def shared_object(follower: ObjectFollower, source: Source, *, linearizable: bool) -> SharedObject:
    """Return the public object for an open copy."""
    shared = SharedObject(
        follower.replica.kind, follower, source.if_portable(), reads_locally=not linearizable
    )
    object.__setattr__(shared, "_opener", source.opener)
    return shared


def check_flags(**flags: object) -> None:
    """Raise `ConfigError` unless each argument is True or False."""
    for name, value in flags.items():
        checked_flag(name, value)


async def open_object(
    source: Source, replica: Callable[[], Replica], *, linearizable: bool, replay: bool
) -> SharedObject:
    """Open a shared object; the first process that changes it creates it."""
    context = context_of(source.client)
    first = replica()
    follower_type = StateFollower if first.definition.stores_state else ObjectFollower
    try:
        follower = await follower_type(context, "object", first).open()
    except StoppedError:
        if not replay:
            raise
        follower = await follower_type(context, "object", replica()).open(replay=True)
    return shared_object(follower, source, linearizable=linearizable)
