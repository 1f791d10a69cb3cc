"""Imports the modules that a command names, and finds their queues."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from coterie.exceptions import ConfigError
from coterie.tasks._modules import Program, TasksLocation, imported, set_up_django, stores_in
from coterie.tasks._store import DEFAULT_RESULT_TTL, JobStore

#: Some stores, each with a function that imports it in a job's process.
Loaders = dict[JobStore, Callable[[], JobStore]]

# What Django raises if a module needs its settings or its models too early.
_TOO_EARLY = "ImproperlyConfigured", "AppRegistryNotReady"


class _Target(NamedTuple):
    """An argument ``MODULE`` or ``MODULE:NAME``."""

    path: str
    name: str

    @classmethod
    def of(cls, argument: str) -> _Target:
        path, _, name = argument.partition(":")
        if Path(argument).is_absolute():
            path = argument  # the colon may be that of a drive
        if not all(part.isidentifier() for part in path.split(".")) or path.endswith(".py"):
            raise ConfigError(
                f"{path!r} is not the name of a module: write it as in an import statement, such as shop.jobs for shop/jobs.py"
            )
        return cls(path, name)


def load_queues(arguments: list[str], queues: list[str]) -> Loaders:
    """Return the stores of some modules. Without a module, return stores that have these names and no tasks."""
    if not arguments:
        return dict(map(_without_tasks, queues))
    targets = [*map(_Target.of, arguments)]
    paths = [*dict.fromkeys(target.path for target in targets)]
    sys.path.insert(0, str(Path.cwd()))
    if (settings := _find_settings(paths)) is not None:
        set_up_django(settings)
    loaders: Loaders = {}
    for target in targets:
        if target.path != settings:
            loaders |= _tasks_objects(target)
        elif target.name or queues or hasattr(sys.modules[settings], "TASKS"):
            from coterie.django._tasks import loaders_for  # it needs Django 6

            loaders |= loaders_for(settings, target.name or "default", queues)
    if queues and settings is None:
        raise ConfigError("--queue is for Django's settings; a Tasks object has only one queue")
    if not loaders:
        raise ConfigError(
            f"{settings!r} has no TASKS: set them to use coterie.tasks.DjangoBackend, or also name a module with a Tasks object"
        )
    _check_names(loaders)
    return {store: Program(settings, paths, loader) for store, loader in loaders.items()}


def _without_tasks(queue: str) -> tuple[JobStore, Callable[[], JobStore]]:
    store = JobStore(queue, None, DEFAULT_RESULT_TTL, {})
    return store, lambda: store


def _find_settings(paths: list[str]) -> str | None:
    """Return the one of some modules that has Django's settings. Only an import can tell, so the likely ones come first."""
    named = os.environ.get("DJANGO_SETTINGS_MODULE")
    for path in sorted(paths, key=lambda path: (path != named, "settings" not in path)):
        try:
            module = _import(path, imported if len(paths) == 1 else import_module)
        except Exception as error:
            if len(paths) > 1 and type(error).__name__ in _TOO_EARLY:
                continue  # it is imported again, after the settings
            raise
        is_settings = path == named or hasattr(module, "TASKS") or hasattr(module, "INSTALLED_APPS")
        if is_settings and not stores_in(module):
            return path
    return None


def _import(path: str, function: Callable[[str], ModuleType]) -> ModuleType:
    try:
        return function(path)
    except ModuleNotFoundError as error:
        if not f"{path}.".startswith(f"{error.name}."):
            raise  # an import inside the module failed, and the user needs that traceback
        raise ConfigError(f"there is no module {path!r}: start in its directory, or set PYTHONPATH") from None
    except SystemExit as error:
        raise ConfigError(
            f"the import of {path!r} has called sys.exit({error.code!r}): "
            'put the code of a script under `if __name__ == "__main__":`'
        ) from error


def _tasks_objects(target: _Target) -> Loaders:
    stores = stores_in(_import(target.path, imported))
    if not (names := [name for name in stores if target.name in ("", name)]):
        raise ConfigError(
            f"{':'.join(filter(None, target))!r} has no coterie.tasks.Tasks object: "
            "name the module that creates it, or Django's settings with TASKS"
        )
    return {stores[name]: TasksLocation(target.path, name) for name in names}


def _check_names(loaders: Loaders) -> None:
    """Refuse stores that the metrics and the commands could not tell apart."""
    names = [store.name for store in loaders]
    if name := next((name for name in names if names.count(name) > 1), None):
        raise ConfigError(
            f"several Tasks objects have the queue {name!r}: give each its own name, or choose one with MODULE:NAME"
        )
