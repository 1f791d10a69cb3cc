"""How a job's process gets the tasks.

It imports the module that holds the `Tasks` object, and takes over the program's settings. Tasks that no module holds
reach it by a fork if that is safe, and otherwise by value.
"""

from __future__ import annotations

import contextlib
import logging
import pickle
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING

from coterie._cluster.connect.client_sync import Client
from coterie.exceptions import ConfigError
from coterie.tasks import _modules
from coterie.tasks._process.logs import Configuration, set_up
from coterie.tasks._store import JobStore, worker_client

if TYPE_CHECKING:
    from coterie._serialization import script
    from coterie._serialization.settings.comparison import Expected
    from coterie._serialization.settings.receiver import Receiver
    from coterie._serialization.settings.snapshots import Snapshot

LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
_REMEDY = "Set these in an around_process hook, or call work(fork=True)."

# In a job's process, the store that the plan has loaded.
_loaded: list[JobStore] = []


@dataclass
class StartupPlan:
    """What a job's process needs in order to start."""

    #: Whether jobs enqueue through the worker, because its client cannot leave its process.
    forwards: bool
    #: What the worker was started with: the modules of `coterie worker`, or the script that calls `Tasks.work`.
    program: str = ""
    #: The pickle of a function that returns the store. If it is empty, the process is forked.
    loader: bytes = b""
    #: The pickle of the tasks and hooks, in case the import does not register them all.
    functions: bytes = b""
    registered: set[str] = field(default_factory=set)
    #: The module whose import creates the store, and those that define its tasks and hooks.
    origin: str = ""
    modules: list[str] = field(default_factory=list)
    #: The client of the `Tasks` objects that have no address.
    default_client: Client | None = None
    arguments: list[str] = field(default_factory=list)
    #: The script, if the process imports it.
    location: script.Location | None = None
    log_level: int | None = None
    #: What the program has set before it called `Tasks.work`. `coterie worker` runs no such program.
    settings: Snapshot | None = None
    expected: Expected | None = None
    logs: Configuration | None = None
    #: How many jobs the process runs at a time.
    slots: int = 1
    #: The time limit of tasks that have none of their own.
    time_limit: float | None = None
    #: After how many jobs the process is replaced.
    max_jobs: int | None = None
    #: The resident bytes at the end of a job, above which the process is replaced.
    max_memory: int | None = None
    #: Whether it takes short jobs before it can start them.
    takes_ahead: bool = False
    _receiver: Receiver | None = None

    def load(self) -> JobStore:
        """Return the store, in a new interpreter."""
        # First, because the module may use it.
        worker_client[:] = [self.default_client] if self.default_client else []
        sys.argv = self.arguments
        if self.settings:
            from coterie._serialization.settings.receiver import Receiver  # slow to import

            self._receiver = Receiver(self.settings, _REMEDY, self.expected)
        with self._receiver.importing() if self._receiver else contextlib.nullcontext():
            store = self._import_store()
        if self.registered - registered_in(store):
            tasks, process_hooks, job_hooks, enqueue_hooks = pickle.loads(self.functions)  # noqa: S301 - the same
            store.tasks = tasks | store.tasks
            store.process_hooks += process_hooks[len(store.process_hooks) :]
            store.job_hooks += job_hooks[len(store.job_hooks) :]
            store.enqueue_hooks += enqueue_hooks[len(store.enqueue_hooks) :]
        if missing := ", ".join(sorted(self.registered - registered_in(store))):
            raise ConfigError(
                f"cannot pickle {missing}: register tasks and hooks when their module is imported"
            )
        if self.log_level is not None:  # after the import, so that the module's own configuration wins
            set_up(lambda: logging.basicConfig(level=self.log_level, format=LOG_FORMAT))
        return store

    def _import_store(self) -> JobStore:
        if self.location is not None:
            self.location.load()
        if self.origin:
            _modules.imported(self.origin)
        store: JobStore = pickle.loads(self.loader)()  # noqa: S301 - the worker wrote it
        _loaded[:] = [store]
        for module in self.modules:
            import_module(module)
        return store

    @contextlib.contextmanager
    def running_hooks(self) -> Iterator[None]:
        """Let the hooks of the process see the program's settings, and override them."""
        if self._receiver is None or self.logs is None:
            yield
            return
        self.logs.apply_levels()
        with self._receiver.initializing():
            yield
        self.logs.add_handlers()

    def take_problems(self) -> list[str]:
        """Return the new warnings about settings."""
        return [] if self._receiver is None else self._receiver.take_problems()

    def is_refusal(self, error: BaseException) -> bool:
        """Return whether an error says that a global differs from the program's."""
        return self._receiver is not None and error is self._receiver.refusal


@dataclass
class StoreCopy:
    """A loader that brings the store along, by value."""

    store: JobStore

    def __call__(self) -> JobStore:
        return self.store


def registered_in(store: JobStore) -> set[str]:
    """Name the tasks and the hooks of a store."""
    hooks = *store.process_hooks, *store.job_hooks, *store.enqueue_hooks
    return {*store.tasks, *(getattr(hook, "__qualname__", "a hook") for hook in hooks)}


def loaded_store() -> JobStore:
    """Return the store of this job's process, for a pickle."""
    return _loaded[0]


def imported_global(module: str, name: str) -> object:
    """Return a global of a module, for a pickle."""
    return attrgetter(name)(import_module(module))
