"""Finds `Tasks` objects in the modules of a program."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

from coterie.exceptions import ConfigError
from coterie.tasks._store import JobStore


class HasStore:
    """The base class of `Tasks`."""

    _store: JobStore


@dataclass
class TasksLocation:
    """The module and the name of a `Tasks` object. Calling it imports the object's store."""

    module: str
    name: str

    def __call__(self) -> JobStore:
        return stores_in(imported(self.module))[self.name]


@dataclass
class Program:
    """The modules that a command names. Calling it imports them all, because each may register tasks, and returns a store."""

    #: Django's settings module, if it is among them.
    settings: str | None
    modules: list[str]
    load_store: Callable[[], JobStore]

    def __call__(self) -> JobStore:
        if self.settings is not None:
            set_up_django(self.settings)
        for module in self.modules:
            imported(module)
        return self.load_store()


def stores_in(module: ModuleType) -> dict[str, JobStore]:
    """Return the stores of a module's `Tasks` objects by their names."""
    # `isinstance` would wake lazy objects, such as Django's settings.
    items = [*vars(module).items()]
    return {name: each._store for name, each in items if issubclass(type(each), HasStore)}  # noqa: SLF001 - a class of this module


def set_up_django(module: str) -> None:
    """Set Django up with a settings module, unless it is ready."""
    import django
    from django.apps import apps
    from django.conf import settings

    if settings.configured and module != settings.SETTINGS_MODULE:
        raise ConfigError(
            f"Django uses the settings {settings.SETTINGS_MODULE}: name those, or unset DJANGO_SETTINGS_MODULE"
        )
    os.environ["DJANGO_SETTINGS_MODULE"] = module
    if not apps.ready:
        django.setup()


def imported(path: str) -> ModuleType:
    """Import a module. If ``DJANGO_SETTINGS_MODULE`` is set, also set Django up, unless the module does."""
    if not (os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django")):
        return import_module(path)
    import django
    from django.apps import apps
    from django.core.exceptions import AppRegistryNotReady

    with contextlib.suppress(AppRegistryNotReady):  # a module that imports models is imported again below
        import_module(path)
    if not apps.ready:
        django.setup()
    return import_module(path)
