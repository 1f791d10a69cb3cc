"""Objects whose pickling has side effects: pipes, sockets, and PyTorch's tensors.

Their reducers are registered with multiprocessing, and most duplicate a descriptor that the receiver can fetch once. So
only a pickle that is sent runs such a reducer, and it is loaded once. Anything else raises `SideEffectError` instead.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import os
import pickle
import threading
import time
import weakref
from contextvars import ContextVar
from types import MethodDescriptorType, MethodType, WrapperDescriptorType
from typing import TYPE_CHECKING, Any, NoReturn

from coterie._base.borrowed import resource_sharer, stdlib
from coterie._base.system import at_fork
from coterie.exceptions import TaskError

if TYPE_CHECKING:
    from coterie._serialization.reducing import Reduced, Reducers

# multiprocessing registers reducers without side effects for these classes, and for those of its managers.
_CALLABLES = (MethodType, MethodDescriptorType, WrapperDescriptorType, functools.partial)
# How many seconds an exiting worker waits for the pool's process to fetch its descriptors.
_TIMEOUT = 10.0

# The descriptors that were fetched from exiting workers, until their results are read.
_fetched: dict[resource_sharer.Receipt, Any] = {}
_fetching = threading.RLock()
#: While a call is being pickled: collects the receipts of its descriptors, which are revoked if it is canceled.
call_receipts: ContextVar[list[resource_sharer.Receipt] | None] = ContextVar("call_receipts", default=None)


class SideEffectError(pickle.PicklingError):
    """An object may be pickled only for a receiver that loads it once."""


def has_side_effect(kind: type) -> bool:
    """Return whether pickling an instance may have a side effect."""
    return kind in refusing_reducers()


def is_connection(kind: type) -> bool:
    """Return whether a class is that of pipes or sockets, which hold no other objects."""
    return has_side_effect(kind) and kind.__module__ in ("multiprocessing.connection", "socket")


def refusing_reducers() -> Reducers:
    """Return reducers that raise `SideEffectError`, for a pickle that may be dropped or loaded repeatedly."""
    return _list_refusals(len(stdlib.REDUCERS))


@functools.lru_cache(1)
def _list_refusals(_table_size: int) -> Reducers:
    return {
        kind: refuse_object
        for kind, reduce in stdlib.REDUCERS.copy().items()
        if kind not in _CALLABLES and getattr(reduce, "__module__", None) != "multiprocessing.managers"
    }


def refuse_object(thing: object) -> NoReturn:
    """Raise the error for an object whose pickling has a side effect."""
    raise SideEffectError(f"the pickle of a {type(thing).__name__} can be loaded only once")


class LateItem:
    """The item of a call that may be pickled after its submission, and so carries its `call_receipts`."""

    def __init__(self, item: object, receipts: list[resource_sharer.Receipt]) -> None:
        self.item = item
        self.receipts = receipts

    def __reduce__(self) -> Reduced:
        return operator.getitem, ((self.item,), 0)


class Transfer:
    """Reduces each object of one message once, however many picklers are tried. Use it in a ``with`` block."""

    def __init__(self, sent: SentDescriptors | None = None, message: object = None) -> None:
        self._receipts = message.receipts if type(message) is LateItem else call_receipts.get()
        self._sent = sent
        # Each object and its reduction, by the object's `id`.
        self._reductions: dict[int, tuple[object, Reduced]] = {}
        self._descriptors: list[_Descriptor] = []

    def __enter__(self) -> Reducers:
        return dict.fromkeys(refusing_reducers(), self._reduce_object)

    def __exit__(self, failure: object, *_: object) -> None:
        self._reductions.clear()
        if failure is not None:
            for descriptor in self._descriptors:
                resource_sharer.revoke_receipt(descriptor.receipt)
        elif self._descriptors and self._sent is not None:
            self._sent.add(self._descriptors)
            if self._receipts is not None:
                self._receipts += [each.receipt for each in self._descriptors]

    def _reduce_object(self, thing: object) -> Reduced:
        if id(thing) not in self._reductions:
            reduced = stdlib.REDUCERS[type(thing)](thing)
            if not isinstance(reduced, str):
                create, arguments, *rest = reduced
                # The items of a list or a dict are iterators, which the first pickler would use up.
                rest[1:3] = [None if items is None else list(items) for items in rest[1:3]]
                reduced = create, tuple(map(self._track_descriptor, arguments)), *rest
            self._reductions[id(thing)] = thing, reduced
        _, kept = self._reductions[id(thing)]
        if isinstance(kept, str):
            return kept
        return *kept[:3], *(None if items is None else iter(items) for items in kept[3:5]), *kept[5:]

    def _track_descriptor(self, argument: object) -> object:
        receipt = resource_sharer.find_receipt(argument)
        if receipt is None:
            return argument
        self._descriptors.append(_Descriptor(argument, receipt))
        return self._descriptors[-1]


class SentDescriptors:
    """The descriptors that this process keeps open for the receivers of one pool's messages."""

    def __init__(self) -> None:
        self._descriptors: set[_Descriptor] = set()
        self._is_used = False
        # Half of the limit on open descriptors, or 0 if that is unknown.
        self._count_max = 0

    def add(self, descriptors: list[_Descriptor]) -> None:
        """Remember the descriptors of a message."""
        from coterie._base.system.usage import own_usage  # pathlib loads slowly

        if not self._is_used:
            self._is_used = True
            self._count_max = (own_usage().files_max or 0) // 2
        if len(self._descriptors) > 2 * resource_sharer.count_unfetched():
            self._list_unfetched()
        self._descriptors.update(descriptors)

    @property
    def are_scarce(self) -> bool:
        """Whether waiting messages hold half of the descriptors that the process may have. The core then encodes less."""
        return 0 < self._count_max < resource_sharer.count_unfetched()

    def close(self) -> None:
        """Close the descriptors that were never fetched, because their receivers have ended."""
        for descriptor in self._list_unfetched():
            resource_sharer.revoke_receipt(descriptor.receipt)

    def report_unfetched(self) -> bytes | None:
        """Return the argument for `fetch_descriptors`, or None if all descriptors have been fetched."""
        if not self._list_unfetched():
            return None
        # The list is made when it is asked for, because the receiver may read more results until then.
        return pickle.dumps(resource_sharer.offer_answer(self._list_unfetched))

    def wait_until_fetched(self) -> None:
        """Wait until this process may exit."""
        deadline = time.monotonic() + _TIMEOUT
        while self._list_unfetched() and time.monotonic() < deadline:
            time.sleep(0.001)
        if self._is_used:
            resource_sharer.stop_thread(_TIMEOUT)

    def _list_unfetched(self) -> list[_Descriptor]:
        """Forget the descriptors that have been fetched, and return the others."""
        self._descriptors -= {
            each for each in self._descriptors.copy() if not resource_sharer.is_unfetched(each.receipt)
        }
        return list(self._descriptors)


def fetch_descriptors(report: bytes, owner: object) -> None:
    """Fetch the descriptors of an exiting worker's unread results, and keep them at most as long as `owner` lives."""
    # If the worker has gone, each result that needs it raises an error of its own.
    with _fetching, contextlib.suppress(OSError, EOFError):
        descriptors = resource_sharer.fetch_answer(pickle.loads(report))
        weakref.finalize(owner, _close_fetched, [each.receipt for each in descriptors])
        for descriptor in descriptors:
            _fetched[descriptor.receipt] = descriptor.duplicate.detach()


def _close_fetched(receipts: list[resource_sharer.Receipt]) -> None:
    for receipt in receipts:
        fetched = _fetched.pop(receipt, None)
        if isinstance(fetched, int):
            os.close(fetched)
        elif fetched is not None:  # a socket, on Windows
            fetched.close()


class _Descriptor:
    """Stands for multiprocessing's `duplicate` of a descriptor, which may have been fetched before it is unpickled."""

    def __init__(self, duplicate: Any, receipt: resource_sharer.Receipt) -> None:
        self.duplicate = duplicate
        self.receipt = receipt

    def detach(self) -> Any:
        with _fetching:
            if self.receipt in _fetched:
                return _fetched.pop(self.receipt)
            try:
                return self.duplicate.detach()
            except EOFError as error:
                raise TaskError(
                    "a pipe, socket or tensor can be received only once. It was lost with a worker that has ended, or "
                    "its sender has too many open files: pass the object in initargs=, or raise `ulimit -n`"
                ) from error


def _forget_fetched() -> None:
    global _fetching  # noqa: PLW0603 - the thread that holds the lock is not forked
    _fetching = threading.RLock()
    _close_fetched(list(_fetched))


at_fork(after_in_child=_forget_fetched)
