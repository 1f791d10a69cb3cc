"""Objects that several processes share: each has a copy, and applies the same calls in the same order.

Calls that change the object are keys below `log/`, named by their callers. The revisions of these keys order the
calls. A process that makes many calls at once puts them into one key. Now and then a caller saves the state: it writes the state in parts, then the header `log/snapshot`, and
deletes the calls that the state contains. So a process that opens the object needs one consistent read of `log/`,
and nothing depends on how long the store keeps its history.
"""

from __future__ import annotations

import copy
import functools
import itertools
import uuid
from collections import deque
from collections.abc import Callable
from typing import Any

from coterie._client.arguments import check_not_applying, refused, text
from coterie._client.interrupts import Uninterrupted
from coterie._client.keys import home_of
from coterie._client.mapping import KeyValue
from coterie._client.replicas import (
    OPERATORS,
    WHOLE,
    Outcome,
    Replica,
    Snapshot,
    class_attribute,
    is_read,
    packed,
)
from coterie._client.synchronous.mirrors import Follower
from coterie._client.threads import OPERATORS_WAIT, ClientCore, Reply, run_beside
from coterie._client.values import Entries, Entry, Event
from coterie.exceptions import CoterieError, StoppedError, UnknownOutcomeError

# The greatest size of a part of a stored state, in bytes: requests may have 1.5 MiB, on some servers 1 MB.
_PART = 250_000
# The greatest number of steps in a transaction.
_STEPS = 128


class ObjectFollower(Follower):
    """Keeps the copy of a shared object current, and sends its changes."""

    def __init__(self, core: ClientCore, kv: KeyValue, home: str, replica: Replica, timeout: float) -> None:
        self._home = home_of(home, replica.name)
        super().__init__(core, kv, f"{self._home}log/".encode(), timeout)
        self._header_key, self._kind_key = self._prefix + b"snapshot", self._prefix + b"kind"
        self._replica = replica
        self._has_kind = False
        # The revision in which the latest snapshot was announced; 0: there is none.
        self._announced = 0
        self._id, self._numbers = uuid.uuid4().hex, itertools.count()
        # Calls that wait until this process has sent the ones before: all of them then go in one key.
        self._unsent: deque[tuple[bytes, Reply]] = deque()
        self._is_sending = False
        self._replies: dict[bytes, list[Reply]] = {}
        # Whether this process deletes calls that a snapshot contains, and whether it has done so before.
        self._is_deleting = self._has_deleted = False

    def change(self, shared: SharedObject, method: str, args: Any, named: dict[str, Any]) -> Any:
        """Have all processes call a method, and return what it has returned here."""
        check_not_applying()
        self._check()
        command, reply = self._replica.command(method, args, named), Reply()
        with self._changed:
            self._unsent.append((command, reply))
            is_first, self._is_sending = not self._is_sending, True
        # The first caller sends its call itself, which saves a switch. What has piled up meanwhile is sent in
        # the background, so that this caller does not work for the others for ever.
        if is_first:
            try:
                self._send()
            finally:
                with self._changed:
                    self._is_sending = bool(self._unsent)
                if self._is_sending:
                    run_beside(self._send_rest)
        try:
            # The calls before this one, and this one, may each take the time of a request.
            outcome, saved = reply.take(2 * self._timeout)
        except TimeoutError:
            self._check()
            raise UnknownOutcomeError(
                f"{method} may have changed {self._replica.name!r}: its result did not arrive here within {2 * self._timeout:g} seconds"
            ) from None
        if saved is not None:
            # The caller stores the snapshot, because waiting for the cluster would hold up the reader of the
            # events.
            self._save(*saved)
        if outcome.error is not None:
            raise outcome.error
        return shared if outcome.value is WHOLE else outcome.value

    def _send_rest(self) -> None:
        while True:
            with self._changed:
                self._is_sending = bool(self._unsent)
                if not self._is_sending:
                    return
            self._send()

    def _send(self) -> None:
        """Send the calls that wait, as many as fit into one key."""
        batch, size = list[tuple[bytes, Reply]](), 0
        with self._changed:
            # The first call is always taken, even if it alone is larger than a part.
            while self._unsent and (not batch or size + len(self._unsent[0][0]) < _PART):
                batch.append(self._unsent.popleft())
                size += len(batch[-1][0])
        key = self._prefix + f"{self._id}-{next(self._numbers)}".encode()
        # Before the request, because the event may come earlier than the answer.
        self._replies[key] = replies = [reply for _, reply in batch]
        value = packed(command for command, _ in batch)
        try:
            revision = self._core.put(key, value, 0, self._timeout)
        except CoterieError as error:
            self._replies.pop(key, None)
            for reply in replies:
                reply.give((Outcome(None, error), None))
            return
        with self._changed:
            # Nothing else has changed since the last event, so there is no need to wait for the next one.
            if self._revision == revision - 1:
                self._take_events([Event("put", Entry(key, value, revision, revision, 1, 0), None)])

    def read(self, shared: SharedObject, name: str, args: Any, named: dict[str, Any]) -> Any:
        """Return what a method returns that changes nothing, or an attribute, from the copy in this process."""
        with self._changed:
            self._check()
            value = self._replica.read(name, args, named)
            return shared if value is WHOLE else value

    def whole(self) -> Any:
        """Return a copy of the whole object."""
        with self._changed:
            self._check()
            return copy.deepcopy(self._replica.state)

    def _read(self) -> None:
        while not self._take_entries(*self._read_entries()):
            pass  # a later snapshot has replaced the one that was read

    def _read_entries(self) -> tuple[Entries, Entries]:
        """Return all calls with the header of the snapshot, and the parts of the snapshot if they are needed."""
        entries = self._kv.range(self._prefix)
        snapshot = self._snapshot_in(entries)
        if snapshot is None or snapshot.revision <= self._revision:
            return entries, Entries()
        return entries, self._kv.range(self._home + snapshot.folder)

    def _snapshot_in(self, entries: Entries) -> Snapshot | None:
        return next((Snapshot.of(entry.value) for entry in entries if entry.key == self._header_key), None)

    def _take_entries(self, entries: Entries, parts: Entries) -> bool:
        """Bring the copy up to the revision of the entries, and return whether the parts are complete."""
        with self._changed, Uninterrupted():
            # The key of the kind is deleted only together with the whole object.
            if self._has_kind and all(entry.key != self._kind_key for entry in entries):
                raise self._deletion()
            snapshot = self._snapshot_in(entries)
            if snapshot is not None and snapshot.revision > self._revision:
                # The parts were read after the header, and the writer of a later snapshot may have deleted
                # them.
                if len(parts) < snapshot.parts:
                    return False
                self._replica.restore(snapshot, b"".join(part.value for part in parts))
                self._revision = snapshot.revision
            if entries.revision > self._revision:
                self._install(entries)
                self._revision = entries.revision
                self._changed.notify_all()
            return True

    def _install(self, entries: Entries) -> None:
        # A range is in the order of the keys, but calls take effect in the order of their revisions.
        for entry in sorted(entries, key=lambda entry: entry.mod_revision):
            if entry.mod_revision > self._revision:
                self._take_entry(entry)

    def _take_events(self, events: list[Event]) -> None:
        # A call of this process comes twice, as an answer and as an event. Then a caller may be waiting for the interpreter.
        if events[-1].revision > self._revision:
            super()._take_events(events)

    def _apply(self, events: list[Event]) -> None:
        for event in events:
            if event.kind == "put":
                self._take_entry(event.entry)
            elif event.key == self._kind_key:  # other keys are deleted when a snapshot contains their calls
                raise self._deletion()

    def open(self) -> None:
        """Begin to follow the object. The first process that opens it records what kind of object it is."""
        self._follow()
        if not self._has_kind:
            self._core.compare_and_swap(self._kind_key, None, None, self._replica.kind_name(), self._timeout)
            # Another process may have been first, with another kind. Reading the key checks that.
            self._read()
            self._check()

    def _take_entry(self, entry: Entry) -> None:
        if entry.key == self._kind_key:
            self._has_kind = True
            self._replica.check_kind(entry.value.decode())
        elif entry.key == self._header_key:
            self._announced = entry.mod_revision
            self._replica.adopt(Snapshot.of(entry.value))
        else:
            self._call(entry.key, entry.mod_revision, entry.value)

    def _deletion(self) -> StoppedError:
        return StoppedError(f"{self._replica.name!r} was deleted; open it again to begin with a new one")

    def _fail(self, failure: CoterieError) -> None:
        super()._fail(failure)
        for replies in [*self._replies.values()]:
            for reply in replies:
                reply.give((Outcome(None, failure), None))

    def _call(self, key: bytes, revision: int, batch: bytes) -> None:
        """Apply commands. If they came from this process, the callers get the outcomes, and one a state to save."""
        replies = self._replies.pop(key, [])
        outcomes = self._replica.apply(revision, batch, is_ours=bool(replies))
        saved = None
        # Only the process whose call has reached the interval saves the state, so usually there is one
        # writer.
        if replies and self._replica.is_at_snapshot(revision):
            try:
                saved = (*self._replica.snapshot(revision), self._announced)
            except BaseException as error:  # noqa: BLE001 - the object cannot be stored now, so its calls stay
                outcomes[0] = Outcome(None, error)
        for reply, outcome in zip(replies, outcomes, strict=True):
            reply.give((outcome, saved))
            saved = None

    def _save(self, snapshot: Snapshot, data: bytes, announced: int) -> None:
        """Store a state, and delete the calls that it contains. If this fails, the calls stay, and nothing is lost."""
        # With leading zeros, the order of the keys is that of the revisions, on which `_delete_until` relies.
        folder = f"state/{snapshot.revision:020}-{self._id}/"
        parts = [data[at : at + _PART] for at in range(0, len(data), _PART)]
        header = snapshot._replace(folder=folder, parts=len(parts)).header()
        try:
            # The parts come before the header, so that a header never names a state that is incomplete.
            for number, part in enumerate(parts):
                self._kv.put(f"{self._home}{folder}{number:010}", part)
            # Of several processes that save a state, the first one wins.
            if not self._core.compare_and_swap(self._header_key, None, announced, header, self._timeout):
                self._kv.delete(prefix=self._home + folder)
                return
            # The first time the caller waits: if all processes end after a few calls, nothing would ever be deleted.
            if self._has_deleted:
                run_beside(self._delete_alone, snapshot.revision, folder)
            else:
                self._delete_alone(snapshot.revision, folder)
        except (CoterieError, RuntimeError):  # or the program ends
            return  # the next process that saves a state also deletes what is left

    def _delete_alone(self, revision: int, folder: str) -> None:
        if not self._is_deleting:
            self._is_deleting = self._has_deleted = True
            try:
                self._delete_until(revision, folder)
            finally:
                self._is_deleting = False

    def _delete_until(self, revision: int, folder: str) -> None:
        """Delete the calls up to a revision, and the states before the one in `folder`."""
        calls = self._kv.range(self._prefix, keys_only=True)
        states = self._kv.range(f"{self._home}state/", end=self._home + folder, keys_only=True)
        old = [entry.key for entry in calls if entry.mod_revision <= revision and entry.key != self._kind_key]
        old += [entry.key for entry in states]
        for at in range(0, len(old), _STEPS):
            transaction = self._kv.transaction()
            for key in old[at : at + _STEPS]:
                transaction.delete(key)
            transaction.commit()


class SharedObject:
    """An object that several processes share. Made by `coterie.Client.object`.

    It has the methods and operators of its class. A call that changes the object takes effect in all processes,
    in the same order, and returns when it has taken effect in this one. A call that only reads is answered from
    the copy in this process, which may be some milliseconds behind those of others. So ``prices["tea"] += 1`` is two
    calls, and a change that another process makes between them is lost; one call of a method is not interrupted.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     prices = client.object("prices", dict)
    ...     prices.update(tea=3, milk=1)
    ...     print(prices.pop("milk"), prices)
    1 <SharedObject 'prices': {'tea': 3}>
    """

    _follower: ObjectFollower
    _reads_locally: bool

    def __init__(self, follower: ObjectFollower, *, reads_locally: bool) -> None:
        # Past `__setattr__`, which refuses all attributes.
        vars(self).update(_follower=follower, _reads_locally=reads_locally)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(f"a shared object shows no private attributes, such as {name!r}")
        return _call(self, name)

    def __setattr__(self, name: str, _value: Any) -> None:
        raise AttributeError(f"a shared object changes only by its methods, so {name!r} cannot be set")

    def __delattr__(self, name: str) -> None:
        raise AttributeError(f"a shared object changes only by its methods, so {name!r} cannot be deleted")

    def __dir__(self) -> list[str]:
        return [name for name in dir(self._follower._replica.state) if not name.startswith("_")]

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._follower.__reduce_ex__(protocol)

    def __copy__(self) -> Any:
        return self._follower.whole()

    def __deepcopy__(self, _memo: object) -> Any:
        return self._follower.whole()

    def __repr__(self) -> str:
        follower = self._follower
        with follower._changed:
            return f"<SharedObject {follower._replica.name!r}: {follower._replica.state!r}>"


def _call(shared: SharedObject, name: str, /, *args: Any, **named: Any) -> Any:
    """Call a method of a shared object, in this process or in all."""
    follower = shared._follower
    # Another shared object as an argument stands for what it contains now.
    args = tuple(map(_plain, args))
    if named:
        named = {key: _plain(each) for key, each in named.items()}
    if shared._reads_locally and is_read(follower._replica.kind, name):
        return follower.read(shared, name, args, named)
    if class_attribute(follower._replica.kind, name) is None:
        # A linearizable read of an attribute goes through the log like a change.
        name, args = "__getattribute__", (name,)
    return follower.change(shared, name, args, named)


def _plain(value: Any) -> Any:
    return value._follower.whole() if isinstance(value, SharedObject) else value


def _method(kind: type, name: str) -> Callable[..., Any]:
    def call(shared: SharedObject, /, *args: Any, **named: Any) -> Any:
        return _call(shared, name, *args, **named)

    return functools.wraps(getattr(kind, name))(call)


def _operator(name: str) -> Callable[..., Any]:
    def operate(shared: SharedObject, *args: Any) -> Any:
        kind = shared._follower._replica.kind
        if not (OPERATORS_WAIT or (shared._reads_locally and is_read(kind, name))):
            raise TypeError(f"{name} would have to wait for the cluster: a method instead, such as update()")
        return _call(shared, name, *args)

    return operate


@functools.cache
def _class_for(kind: type) -> type[SharedObject]:
    """Return a class of shared objects with the methods and operators of `kind`."""
    # Python looks up operators in the class, and never asks `__getattr__` for them.
    operators = {name: _operator(name) for name in OPERATORS if class_attribute(kind, name) is not None}
    methods = {
        name: _method(kind, name)
        for name in dir(kind)
        if not name.startswith("_") and callable(getattr(kind, name))
    }
    return type(SharedObject.__name__, (SharedObject,), operators | methods)


def open_object(
    core: ClientCore,
    kv: KeyValue,
    name: str,
    factory: Callable[[], Any],
    timeout: float,
    *,
    linearizable: bool,
    codec: str = "pickle",
    home: str = "object",
) -> SharedObject:
    """Open a shared object; the first process that changes it creates it."""
    if not isinstance(linearizable, bool):
        raise refused("linearizable", linearizable, "True or False")
    follower = ObjectFollower(core, kv, home, Replica(text("name", name), factory, codec), timeout)
    follower.open()
    return _class_for(follower._replica.kind)(follower, reads_locally=not linearizable)
