"""The settings that the user has named, as in ``settings=["shop.config"]``. No source code is read for them."""

from __future__ import annotations

import logging
import pickle
import pkgutil
import sys
from collections.abc import Iterable
from types import ModuleType
from typing import Any

from coterie._base.inspection.objects import read_namespace
from coterie._base.inspection.origins import is_user_code
from coterie._serialization.settings.copier import is_fillable
from coterie._serialization.settings.values import DEFINITIONS, is_filled_getter, read_parts
from coterie.exceptions import ConfigError

#: The argument `settings`: whether workers compare the globals, or the names of those that they get.
Selection = bool | tuple[str, ...]


def parse_selection(settings: object) -> Selection:
    """Check the argument `settings`."""
    if not isinstance(settings, Iterable):
        return bool(settings)
    names = (settings,) if isinstance(settings, str) else tuple(settings)
    find_named_variables(names)
    return names


def find_named_variables(names: Iterable[object]) -> dict[str, dict[str, Any]]:
    """Return the globals that the names select, by module."""
    variables: dict[str, dict[str, Any]] = {}
    for name in names:
        if not isinstance(name, str):
            raise ConfigError(
                f"settings takes names such as 'shop.config' or 'shop.config.RATE', not {name!r}"
            )
        module, selected = _find_variables(name)
        variables.setdefault(module, {}).update(selected)
    return variables


def _find_variables(name: str) -> tuple[str, dict[str, Any]]:
    message = f"settings names {name!r}, which is neither a module nor a global of one: correct the name"
    module, _, key = name.rpartition(".")
    if name not in sys.modules and key not in read_namespace(sys.modules.get(module)):
        try:
            pkgutil.resolve_name(name)  # imports the module
        except (ImportError, AttributeError, ValueError) as error:
            raise ConfigError(message) from error
    variables = read_namespace(sys.modules.get(module))
    if key in variables and not issubclass(type(variables[key]), ModuleType):
        return module, {key: variables[key]}
    if name not in sys.modules:
        raise ConfigError(message)
    items = read_parts(sys.modules[name]).items()
    return name, {key: value for key, value in items if _is_data(name, key, value)}


def _is_data(module: str, name: str, value: Any) -> bool:
    """Return whether a global is more than a definition or an import. The module's classes count for their attributes."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        return False
    if is_filled_getter(value) and value.__module__ == module:
        return is_fillable(value())  # the program may have changed its result in place
    if issubclass(kind, DEFINITIONS):
        is_defined_here = issubclass(kind, type) and value.__module__ == module
        return is_defined_here or getattr(value, "__name__", "") != name
    return not _is_imported_object(module, name, value)


def _is_imported_object(module: str, name: str, value: object) -> bool:
    """Return whether a global is a library's own object, as after ``from loguru import logger``."""
    packages = str(type(value).__module__).split(".")
    if packages[0] in ("builtins", module.partition(".")[0]) or is_user_code(type(value)):
        return False
    owners = (sys.modules.get(".".join(packages[: index + 1])) for index in range(len(packages)))
    names = [key for owner in owners for key, each in read_namespace(owner).copy().items() if each is value]
    if not names or name in names:
        return bool(names)
    # Under another name, it may be a choice among the library's constants, as in `ZONE = datetime.UTC`.
    try:
        pickle.dumps(value)
    except Exception:  # noqa: BLE001 - whatever the library raises
        return True
    return False


def refuse_empty_names(names: tuple[str, ...]) -> None:
    """Raise `ConfigError` for a name that selects nothing, unless one of its submodules is named too."""
    for name in names:
        prefix = f"{name}."
        module, variables = _find_variables(name)
        # Only a logger's name is copied.
        has_data = module != name or any(type(each) is not logging.Logger for each in variables.values())
        if has_data or any(each.startswith(prefix) for each in names):
            continue
        remedy = "Name the module that holds the settings, or leave the name out"
        if submodules := sorted(each for each in sys.modules.copy() if each.startswith(prefix)):
            remedy = f"A package does not include its submodules, so name those with settings: {', '.join(submodules)}"
        raise ConfigError(f"settings names {name!r}, which has no data to copy. {remedy}.")


def refuse_unnamed_generators(names: tuple[str, ...], generators: dict[str, set[int]]) -> None:
    """Raise `ConfigError` for the globals with a random generator that are selected only through their module.

    `generators` has the addresses of those in each global, by its full name.
    """
    named = set[int]().union(*(generators.get(name, ()) for name in names))
    if unnamed := [name for name, addresses in generators.items() if addresses - named]:
        raise ConfigError(
            f"all workers would draw the same random numbers from their copies of {', '.join(unnamed)}. "
            "In settings=[…], name only the other globals of the module, or add these names if that is intended."
        )
