"""Decides, in the worker, how its processes get the tasks."""

from __future__ import annotations

import contextlib
import itertools
import logging
import pickle
import sys
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from coterie._base.system import refuse_on_windows, trees
from coterie._cluster.client.connections import connection_of, origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.connect.client_sync import Client
from coterie._pool import forks
from coterie._serialization import pickler, script
from coterie._serialization.settings.comparison import GuardedMain, Policy, record_program
from coterie._serialization.settings.named import Selection
from coterie._serialization.settings.snapshots import include_packages
from coterie.exceptions import ConfigError
from coterie.tasks import _modules
from coterie.tasks._process import logs
from coterie.tasks._process.plans import StartupPlan, StoreCopy, imported_global, loaded_store, registered_in
from coterie.tasks._store import JobStore, worker_client

_POLICY = Policy("tasks.work({})", "each job runs in a new interpreter")


def plan_for(
    store: JobStore,
    loader: Callable[[], JobStore] | None = None,
    *,
    fork: bool = False,
    settings: Selection = True,
) -> StartupPlan:
    """Decide how the processes of a worker start. `loader` imports the store; by default, its module is looked for."""
    if fork and settings is not True:
        raise ConfigError(
            f"forked processes inherit all settings: leave out fork=True or settings={settings}"
        )
    if fork:
        refuse_on_windows("a worker that forks", "set up each process in an around_process hook")
        return StartupPlan(forwards=not _is_portable(store.client), program=_program_of(loader))
    plan = _choose_start(store, loader)
    plan.program = _program_of(loader)
    if settings is not False and plan.loader and loader is None:
        include_packages([plan.origin, *plan.modules])
        plan.settings, plan.expected = record_program(
            settings, GuardedMain() if plan.location else None, _POLICY
        )
        plan.logs = logs.Configuration()
    return plan


def _program_of(loader: Callable[[], JobStore] | None) -> str:
    """Return a name that stays the same across deployments, which may change the directory and the options."""
    if isinstance(loader, _modules.Program):
        return " ".join(sorted(loader.modules))
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    return Path(sys.argv[0] if sys.argv else "").name if spec is None else f"-m {spec.name}"


def _choose_start(store: JobStore, loader: Callable[[], JobStore] | None) -> StartupPlan:
    plan = StartupPlan(forwards=not _is_portable(store.client))
    # A module that runs a member cannot be imported twice, because the member has a port and a directory.
    runs_member = plan.forwards and not context_of(store.client).capabilities.is_in_memory
    location = None if loader else _location_of(store)
    if (loader or location) and not runs_member:
        plan.loader = pickle.dumps(loader or location)
        if location is not None:
            _add_functions(plan, store, location)
        return _with_surroundings(
            plan, store, has_script=location is not None and location.module == "__main__"
        )
    if loader or (location and location.module != "__main__"):
        refuse_on_windows(
            "a worker for a module that runs its own Member",
            "run `coterie member` as a process of its own, and give the Tasks object a client of it",
        )
    servers = forks.open_connections(()) if trees.FORKS else []
    can_fork = bool(trees.FORKS) and not servers
    if can_fork and (runs_member or (trees.CAN_CHECK_FORKS and forks.obstacle() is None)):
        return plan
    try:
        plan.loader = _dumps(StoreCopy(store), store, None)
    except Exception as error:
        if can_fork:
            return plan
        obstacle = "this system cannot fork"
        if servers:
            obstacle = f"forked processes would share the connections to {', '.join(servers)}"
        raise ConfigError(
            f"the tasks of {store!r} cannot be pickled ({error}), and {obstacle}: "
            "define the Tasks object and its tasks at the top level of a module"
        ) from error
    return _with_surroundings(plan, store, has_script=False)


def _is_portable(client: Client) -> bool:
    return origin_of(context_of(client).core) is not None


def _default_client(store: JobStore) -> Client | None:
    """Return the client that `Tasks` objects without an address have in the worker, if it is known and portable."""
    if worker_client:
        return worker_client[0] if origin_of(connection_of(worker_client[0])) else None
    has_address = store.has_own_client or store.url is not None
    return None if has_address or not _is_portable(store.client) else store.client


def _with_surroundings(plan: StartupPlan, store: JobStore, *, has_script: bool) -> StartupPlan:
    plan.default_client = _default_client(store)
    plan.log_level = logging.root.level if logging.root.handlers else None
    plan.arguments = sys.argv
    plan.location = script.locate_script() if has_script else None
    return plan


def _add_functions(plan: StartupPlan, store: JobStore, location: _modules.TasksLocation) -> None:
    """Add what the program may have registered after the import of `location`."""
    all_hooks = store.process_hooks, store.job_hooks, store.enqueue_hooks
    functions = [*itertools.chain(*all_hooks), *(task.function for task in store.tasks.values())]
    modules = dict.fromkeys(
        getattr(function, "__module__", None) or location.module for function in functions
    )
    plan.origin = store.origin[0] if _is_importable(store.origin[0]) else ""
    plan.modules = [module for module in modules if _is_importable(module)]

    def is_picklable(thing: object) -> bool:
        with contextlib.suppress(Exception):
            return bool(_dumps(thing, store, location))
        return False

    tasks = {name: task for name, task in store.tasks.items() if is_picklable(task)}
    hooks = [each if is_picklable(each) else () for each in all_hooks]
    plan.registered = registered_in(store)
    plan.functions = _dumps((tasks, *hooks), store, location)


def _location_of(store: JobStore) -> _modules.TasksLocation | None:
    """Return where another process finds the store, if it does."""
    locations = [
        _modules.TasksLocation(name, key)
        for name, module in [*sys.modules.items()]
        if type(module) is ModuleType
        for key, each in _modules.stores_in(module).items()
        if each is store
    ]
    # Another process has the store only if an import creates it, and not a function that the program calls later.
    module, line = store.origin
    guard, names = script.find_running_guard()
    is_imported = _is_importable(module)
    imported = [location for location in locations if is_imported and _is_importable(location.module)]
    is_in_script = is_imported or (module == "__main__" and line < guard)
    in_script = [
        location
        for location in locations
        if is_in_script and location.module == "__main__" and location.name in names
    ]
    # A script that has registered tasks is imported even if it got the `Tasks` object from a module.
    has_tasks = any(task.function.__module__ == "__main__" for task in store.tasks.values())
    return next(iter(in_script + imported if has_tasks else imported + in_script), None)


def _is_importable(module: str) -> bool:
    """Return whether another process can import a module. One that is still being imported would start a worker there."""
    package = module.partition(".")[0]
    spec = getattr(sys.modules.get(module), "__spec__", None)
    if package in ("", "__main__", "__mp_main__") or getattr(spec, "_initializing", False):
        return False
    return any(finder.find_spec(package, None) for finder in sys.meta_path)


def _dumps(thing: object, store: JobStore, location: _modules.TasksLocation | None) -> bytes:
    """Pickle by value what a process lacks after it has imported `location`."""
    names = (
        script.find_running_guard().names if location is not None and location.module == "__main__" else ()
    )
    in_script = {id(vars(sys.modules["__main__"])[name]): name for name in names}

    def override(obj: Any) -> object:
        if obj is store:
            state = vars(store) | {"_client": store.client if _is_portable(store.client) else None}
            return (loaded_store, ()) if location else (object.__new__, (JobStore,), state)
        if id(obj) in in_script:
            return imported_global, ("__main__", in_script[id(obj)])
        if isinstance(obj, (FunctionType, type)) and obj.__module__ != "__main__":
            with contextlib.suppress(AttributeError):
                named = attrgetter(obj.__qualname__)(sys.modules.get(obj.__module__))
                if not _is_importable(obj.__module__):
                    raise pickle.PicklingError(f"the module {obj.__module__} cannot be imported")
                if named is not obj and named.__wrapped__ is obj:  # its `Task` has taken its name
                    return imported_global, (obj.__module__, f"{obj.__qualname__}.__wrapped__")
        return None

    return pickler.dumps(thing, override)
