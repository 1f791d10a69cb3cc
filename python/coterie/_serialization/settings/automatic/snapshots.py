"""Captures all that may be a setting, and what the source says about it.

A worker imports the program's modules again, and then takes over the plain data that the program has changed in them.
If one of a module's changes cannot be copied, the worker takes none of them, and the program gets a warning.

No code of ours runs when the program's imports end, so the changes cannot be recorded here. A snapshot describes all
variables, and the worker compares them with its own import.
"""

from __future__ import annotations

import functools
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from coterie._base.inspection.bytecode import operand_names
from coterie._base.inspection.objects import read_namespace
from coterie._serialization import introspection, script
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.automatic.assignments import (
    IMPORT,
    Assignments,
    Dotted,
    follow_calls,
    read_assignments,
    split_module,
)
from coterie._serialization.settings.automatic.cached_properties import digest_cached
from coterie._serialization.settings.automatic.setups import Program, Setup
from coterie._serialization.settings.descriptions import Describer, Description, Scope, read_parts
from coterie._serialization.settings.libraries import ACCESSORS
from coterie._serialization.settings.merging import Path
from coterie._serialization.settings.snapshots import (
    BYTES_MAX,
    Recorder,
    Snapshot,
    describe_module,
    is_excluded,
)

# The most that is sent of a variable that the source does not change. Most large ones are tables that imports create.
_BYTES_OF_OTHERS = 1 << 20


class Analysis(NamedTuple):
    """What the program's source says about a snapshot."""

    #: What the source of the running modules assigns anywhere, or calls a method of.
    changed: frozenset[Dotted] = frozenset()
    #: What the running functions, and those that they call, assign.
    replaced: frozenset[Dotted] = frozenset()
    setups: Sequence[Setup] = ()
    #: What the running functions and the script assign themselves.
    chosen: frozenset[Dotted] = frozenset()
    #: See `Program.exposed` and `Program.lazy`.
    exposed: frozenset[Dotted] = frozenset()
    lazy: Mapping[Dotted, bool] = {}
    #: Whether code is running that belongs to no module's source, such as a notebook's cell.
    has_unread_code: bool = False
    #: The error that has ended the analysis.
    failure: str = ""
    #: See `digest_cached`. They are kept out of the descriptions, where a change would replace values and workers.
    cached: Mapping[Path, int] = {}


class AutomaticRecorder(Recorder):
    """Takes snapshots of all the program's modules."""

    def __init__(self, main: WorkerNamespace | None = None) -> None:
        super().__init__((), main)
        self._program = Program()

    def _add_modules(self, snapshot: Snapshot) -> Snapshot:
        try:
            return self._add_program(snapshot, self._own_modules)
        except Exception as error:  # noqa: BLE001 - the calls may need none of the globals
            return snapshot._replace(analysis=Analysis(failure=repr(error)))

    def _add_program(self, snapshot: Snapshot, own: list[str]) -> Snapshot:
        self._program.add_modules({"__main__", *own})
        sources = frozenset(map(read_assignments, _find_callers(own, Scope(self._packages))))
        changed, named, attributes = _find_changed(sources, len(sys.modules))
        scope = Scope(self._packages, attributes, self._program.commands, skips_cached=True)
        variables = _read_installed_variables(sources, scope)
        variables |= {name: _read_variables(name) for name in own}
        if self._main is not None:
            variables["__main__"] = _read_script_variables()
        describer = Describer(scope, self._main or WorkerNamespace(), self._cache)
        modules = {
            name: describe_module(name, _describe_variables(values, describer, named))
            for name, values in variables.items()
        }
        if self._main is not None:
            modules["__main__"] = _drop_unused_resources(modules["__main__"])
        self._cache = describer.cache
        running = _list_running(scope)
        targets = (
            read_assignments(module).targets.get(name, ())
            for module, name in [*running, ("__main__", IMPORT)]
        )
        analysis = Analysis(
            changed=changed,
            replaced=_find_replaced(scope, imports_script=self._main is not None),
            setups=self._program.find_setups(frozenset(running)),
            chosen=frozenset[Dotted]().union(*targets),
            exposed=self._program.exposed,
            has_unread_code=_has_unread_code(),
            lazy=self._program.lazy,
            cached=digest_cached(modules, scope),
        )
        return snapshot._replace(scope=scope, modules=modules, analysis=analysis)


@functools.lru_cache(8)
def _find_changed(
    sources: frozenset[Assignments], _module_count: int
) -> tuple[frozenset[Dotted], frozenset[str], frozenset[str]]:
    """Return `Analysis.changed`, the names in it, and those of them that are attributes. They depend on the imports."""
    changed = frozenset[Dotted]().union(*(each.assigned for each in sources))
    changed = changed.union(dotted[:-1] for each in sources for dotted in each.called)
    paths = [split_module(dotted)[1] for dotted in changed]
    return changed, frozenset[str]().union(*paths), frozenset[str]().union(*(each[1:] for each in paths))


def _find_callers(own: list[str], scope: Scope) -> set[str]:
    """Return the script, the program's modules that are on the stack, and those that these import or call."""
    frames = script.walk_stack(sys._getframe())  # noqa: SLF001 - documented, despite its name
    running = {introspection.module_name(frame.f_globals) for frame in frames}.intersection(own) | {
        "__main__"
    }
    values = [value for name in running for value in read_parts(sys.modules[name]).values()]
    namespaces = [vars(each) for each in values if type(each) is ModuleType]
    namespaces += [each.__globals__ for each in values if type(each) is FunctionType]
    imported = set(map(introspection.module_name, namespaces)).intersection(own)
    return running | imported | {source.module for source, _ in _follow_running(scope)}


def _follow_running(scope: Scope) -> Iterator[tuple[Assignments, str]]:
    """Yield the running functions, the script's top level, and the functions that these call for an effect."""
    return follow_calls([*_list_running(scope), ("__main__", IMPORT)], scope.has_module)


def _list_running(scope: Scope) -> list[tuple[str, str]]:
    """Return the program's functions on the stack, by module and name."""
    frames = script.walk_stack(sys._getframe())  # noqa: SLF001 - documented, despite its name
    functions = [(introspection.module_name(each.f_globals), each.f_code.co_name) for each in frames]
    return [(module, name) for module, name in functions if scope.has_module(module)]


def _has_unread_code() -> bool:
    frames = script.walk_stack(sys._getframe())  # noqa: SLF001 - documented, despite its name
    return any(
        each.f_code.co_filename
        != read_namespace(sys.modules.get(each.f_globals.get("__name__", ""))).get("__file__")
        for each in frames
        if each.f_code.co_name == "<module>"
    )


def _find_replaced(scope: Scope, *, imports_script: bool) -> frozenset[Dotted]:
    """Return `Analysis.replaced`. Only the source tells that a connection is not the one that the import has opened."""
    functions = _list_running(scope)
    if not imports_script:
        functions.append(("__main__", IMPORT))
    replaced: set[Dotted] = set()
    for source, function in follow_calls(functions, scope.has_module):
        replaced.update(each for each in source.targets.get(function, ()) if each[-1] not in source.on_demand)
    return frozenset(replaced)


def _drop_unused_resources(main: Description) -> Description:
    """Leave out what no function of the script names and what cannot be sent, lest it hold back the settings."""
    used = script.find_used_globals()
    parts = (main.parts or {}).items()
    return main._replace(parts={name: each for name, each in parts if name in used or each.is_complete()})


def _read_variables(module: str) -> dict[str, Any]:
    """Return a module's globals without its submodules, which a worker imports only if it needs them."""
    variables = read_parts(sys.modules[module])
    return {
        name: each for name, each in variables.items() if each is not sys.modules.get(f"{module}.{name}", ...)
    }


def _read_script_variables() -> dict[str, Any]:
    """Return the script's globals, without those that only the code under its guard uses."""
    names = script.find_running_guard().names | script.find_used_globals()
    return {name: each for name, each in _read_variables("__main__").items() if name in names}


def _read_installed_variables(sources: Iterable[Assignments], scope: Scope) -> dict[str, dict[str, Any]]:
    """Return the globals of installed libraries that the program changes, itself or by a function of theirs."""
    variables: defaultdict[str, dict[str, Any]] = defaultdict(dict)
    for source in sources:
        for dotted in sorted(source.assigned | source.called):
            module, names = split_module(dotted)
            if not names or module in ACCESSORS or is_excluded(module) or scope.has_module(module):
                continue
            value = getattr(sys.modules[module], "__dict__", {}).get(names[0], ...)
            if dotted in source.called and len(names) == 1 and type(value) is FunctionType:
                for defining_module, name, used in _find_used_data(value):
                    variables[defining_module][name] = used
            elif value is not ...:
                variables[module][names[0]] = value
    return {name: each for name, each in variables.items() if type(sys.modules.get(name)) is ModuleType}


def _find_used_data(function: FunctionType) -> Iterator[tuple[str, str, object]]:
    """Yield the data that a function names in its own module, and that it assigns in others."""
    namespace = function.__globals__
    for name in sorted(
        introspection.globals_of([function], "LOAD_GLOBAL", "STORE_GLOBAL") & namespace.keys()
    ):
        value = namespace[name]
        if type(value) is ModuleType:
            assigned = operand_names(function.__code__, "STORE_ATTR") & vars(value).keys()
            if not is_excluded(value.__name__):
                yield from ((value.__name__, each, vars(value)[each]) for each in assigned)
        elif not (
            callable(value) or name.startswith("__") or is_excluded(introspection.module_name(namespace))
        ):
            yield introspection.module_name(namespace), name, value


def _describe_variables(
    variables: dict[str, Any], describer: Describer, named: frozenset[str]
) -> dict[str, Description]:
    parts = {}
    for key, value in variables.items():
        describer.room = BYTES_MAX if key in named else _BYTES_OF_OTHERS
        parts[key] = describer.describe(value)
    return parts
