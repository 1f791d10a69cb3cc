"""How a worker of a cluster runs the items of pools. It may serve several pools, on several threads."""

from __future__ import annotations

import contextlib
import gc
import pickle
import random
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar, copy_context
from dataclasses import dataclass

from coterie._distributed.cancellation import checked
from coterie._distributed.imports import find_needed_modules
from coterie._distributed.tasks import Parcel, opened, packed
from coterie._pool.functions import CallStyle, call_with
from coterie._pool.worker import Codec
from coterie._serialization import initialized
from coterie._serialization.introspection import module_name, reached

# A worker keeps the initializer's globals for at most this many pools, because it is not always told when a pool ends.
_POOLS_MAX = 8
# On a Dask worker, these modules use `random` while tasks run, for example to estimate a message's size.
_DRAWING = ("dask.sizeof", "distributed.comm.core", "distributed.utils_comm", "tornado.ioloop")
# Stands for a global that does not exist.
_ABSENT = object()
# The pickled arguments that a chunk's items refer to. It is set while the items are being unpickled.
_arguments: ContextVar[list[bytes]] = ContextVar("arguments")


@dataclass
class _Global:
    """A global that a pool's initializer has set in an imported module."""

    namespace: dict[str, object]
    name: str
    #: The value that is currently swapped out of the module: either the pool's value or the module's original one.
    other: object


class _PoolState(initialized.Record):
    """The globals that a pool's initializer has set in this process."""

    def __init__(self) -> None:
        super().__init__(is_worker=True)
        self.is_ready = False
        self.globals: list[_Global] = []
        #: The full names of the globals that have got another object.
        self.assigned: set[str] = set()
        self._modules: dict[str, object] = {}

    def is_outdated(self) -> bool:
        """Return whether a module has been imported anew since the initializer ran."""
        return any(sys.modules.get(name) is not module for name, module in self._modules.items())

    def initialize(self, initializer: Callable[..., object], arguments: tuple[object, ...]) -> None:
        names = {module_name(each.__globals__) for each in reached(initializer, arguments)[0]} - {"__main__"}
        names.update(find_needed_modules())
        before = {name: dict(vars(sys.modules[name])) for name in names if name in sys.modules}
        initialized.call_initializer(self, initializer, arguments, shares_main=False)
        for module, earlier in before.items():
            namespace = vars(sys.modules[module])
            assigned = {
                name
                for name, value in namespace.copy().items()
                if value is not earlier.get(name, _ABSENT)
                and sys.modules.get(f"{module}.{name}", _ABSENT) is not value
            }
            self.assigned.update(f"{module}.{name}" for name in assigned)
            assigned.update(self.namespaces.get(module, ({}, ()))[1])
            self.globals += [_Global(namespace, name, earlier.get(name, _ABSENT)) for name in assigned]
        self._modules = find_needed_modules()
        self.swap()
        self.is_ready = True

    def swap(self) -> None:
        """Put this pool's values into the imported modules, or on the next call, restore the original values."""
        for each in self.globals:
            value = each.other
            each.other = each.namespace.pop(each.name, _ABSENT)
            if value is not _ABSENT:
                each.namespace[each.name] = value


class _StateLock:
    """Lets tasks run concurrently only if they need the same process-wide state."""

    def __init__(self) -> None:
        # A task holds `_entrance` while it waits for its turn, so that later tasks cannot overtake it.
        self._entrance = threading.Lock()
        self._changed = threading.Condition()
        self._owner: object = None
        self._count = 0

    @contextlib.contextmanager
    def take(self, state: _PoolState, *, alone: bool) -> Iterator[None]:
        with self._entrance, self._changed:
            owner = object() if alone else state if state.globals else None
            self._changed.wait_for(lambda: not self._count or self._owner is owner)
            if not self._count:
                state.swap()
            self._owner = owner
            self._count += 1
            has_swapped = bool(state.globals)
        try:
            yield
        finally:
            with self._changed:
                self._count -= 1
                if not self._count:
                    self._owner = None
                    if has_swapped:
                        state.swap()
                self._changed.notify_all()


_state_lock = _StateLock()
_lock = threading.Lock()
# The state of each pool, by pool id. The most recently used pool comes last.
_states: dict[str, _PoolState] = {}


def run(
    pool: str,
    is_seeded: bool,
    initializer: bytes | None,
    definition: bytes | None,
    style: CallStyle,
    items: Parcel,
    arguments: list[bytes],
) -> list[tuple[bool, Parcel | bytes]] | bytes | frozenset[str]:
    """Call a function on each item. For each, return whether it failed, and the pickled value or exception.

    If the pool's initializer fails, return only its exception. Without a function, return the globals that it has assigned.
    """
    codec = Codec()
    with _lock:
        known = _states.pop(pool, None)
        state = _states[pool] = _PoolState() if known is None or known.is_outdated() else known
        if len(_states) > _POOLS_MAX:
            # Pools without an initializer are evicted first.
            del _states[min(list(_states)[:-1], key=lambda each: _states[each].is_ready)]
    token = initialized.of_task.set(state)
    try:
        if initializer is not None and not state.is_ready:
            try:
                with _state_lock.take(state, alone=True):
                    if not state.is_ready:  # Another thread may have run the initializer first.
                        state.initialize(*pickle.loads(initializer))
            except BaseException as error:  # noqa: BLE001 - whatever a user's function raises
                return codec.failure(error)
        if definition is None:
            return frozenset(state.assigned)
        # Give Dask's modules their own generator, so that they do not consume numbers from the seeded global one.
        for module in map(sys.modules.get, _DRAWING if is_seeded else ()):
            if getattr(module, "random", None) is random:
                vars(module)["random"] = random.Random()  # noqa: S311 - not for secrets
        with _state_lock.take(state, alone=is_seeded):
            # Unpickle the function for each chunk, so that a chunk does not see other chunks' changes to it.
            function = pickle.loads(definition)
            (context := copy_context()).run(_arguments.set, arguments)
            return [_outcome(codec, function, style, item) for item in checked(context.run(opened, items))]
    finally:
        initialized.of_task.reset(token)


def argument(position: int) -> object:
    """Unpickle an argument that was sent beside the items."""
    return pickle.loads(_arguments.get()[position])


def _outcome(
    codec: Codec, function: Callable[..., object], style: CallStyle, item: object
) -> tuple[bool, Parcel | bytes]:
    try:
        result = call_with(function, style, item)
    except BaseException as error:  # noqa: BLE001 - whatever a user's function raises
        if type(error) in (ImportError, ModuleNotFoundError):
            error.add_note(
                "If this is a module of yours, import it before the call: only then is it sent to the cluster."
            )
        return True, codec.failure(error)
    try:
        return False, packed(codec.dumps, result)
    except Exception as why:  # noqa: BLE001 - whatever a user's __reduce__ raises
        return True, codec.encoding_failure(why, result)


def forget(pool: str) -> None:
    """Free the globals that a pool's initializer has set."""
    with _lock:
        state = _states.pop(pool, None)
    # Collect now, because the state's functions and their globals form reference cycles and would otherwise linger.
    if state is not None:
        del state
        gc.collect()
