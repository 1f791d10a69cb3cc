"""Without `settings=`, a local worker refuses to work if a global differs from the program's right after its import."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator
from types import FunctionType
from typing import Any, NamedTuple

from coterie._base.inspection.bytecode import operand_names
from coterie._base.inspection.objects import read_namespace
from coterie._serialization import introspection, script
from coterie._serialization.fingerprints import ATOMS
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.assignments import read_assignments, split_module
from coterie._serialization.settings.descriptions import Scope
from coterie._serialization.settings.digests import (
    RESULT,
    Digester,
    Digests,
    create_refusal,
    digest_module,
    find_differences,
)
from coterie._serialization.settings.libraries import ACCESSORS
from coterie._serialization.settings.named import Selection
from coterie._serialization.settings.snapshots import Recorder, Snapshot, is_excluded

_MISSING = object()


class Expected(NamedTuple):
    """The program's digests, by module."""

    #: Those of its own modules, and the installed packages that count as its own.
    whole: dict[str, Digests]
    packages: frozenset[str]
    #: Those of the script and of libraries, of which only these globals are compared.
    partial: dict[str, Digests]


class GuardedMain(WorkerNamespace):
    """For a process that has imported the script up to its guard."""

    def __init__(self) -> None:
        super().__init__()
        self._guard = script.find_running_guard()

    def has(self, thing: FunctionType | type) -> bool:
        is_late = (
            isinstance(thing, FunctionType)
            and introspection.is_of_main(thing)
            and thing.__code__.co_firstlineno > self._guard.line
        )
        return (
            not is_late
            and introspection.has_its_name(thing)
            and thing.__qualname__.partition(".")[0] in self._guard.names
        )


def record_program(selection: Selection, main: GuardedMain | None) -> tuple[Snapshot, Expected | None]:
    """Return the arguments of a `Receiver`. `main` is given if the workers import the script."""
    snapshot = Recorder(selection if isinstance(selection, tuple) else (), main).take_snapshot()
    if selection is not True:
        return snapshot, None
    return snapshot, read_expected(snapshot, create_digester(snapshot), has_script=main is not None)


def create_digester(snapshot: Snapshot) -> Digester:
    """Return a digester for which the classes of the program's modules are its own, even if they are installed."""
    return Digester(Scope(frozenset(name.partition(".")[0] for name in snapshot.own_modules)))


def read_expected(snapshot: Snapshot, digester: Digester, *, has_script: bool = False) -> Expected:
    """Digest the program's globals. `has_script` says whether the workers import the script."""
    own = snapshot.own_modules
    whole = {name: digester.digest_module(name) for name in own if name in sys.modules}
    names: dict[str, set[str]] = {"__main__": script.find_used_globals()} if has_script else {}
    for module, name in _find_library_globals(own):
        names.setdefault(module, set()).add(name)
    partial = {module: digest_module(module, each, digester.scope) for module, each in names.items()}
    return Expected(whole, frozenset(digester.scope.packages), partial)


def _find_library_globals(own: frozenset[str]) -> Iterator[tuple[str, str]]:
    """Yield the globals of libraries that the running modules assign, themselves or through a function that they call."""
    frames = script.walk_stack(sys._getframe())  # noqa: SLF001 - documented, despite its name
    running = {"__main__", *own.intersection(introspection.module_name(each.f_globals) for each in frames)}
    called = {split_module(dotted)[0] for module in running for dotted in read_assignments(module).called}
    for source in map(read_assignments, running | (called & own)):
        changed = source.assigned | {dotted[:-1] for dotted in source.called if dotted[-1:] == ("update",)}
        for dotted in changed | source.called:
            module, names = split_module(dotted)
            if not names or module in own or module == "__main__":
                continue
            value = vars(sys.modules[module]).get(names[0], _MISSING)
            if not _is_compared_library(module):  # its objects, such as `sys.stdout`, belong to one process
                if dotted in source.assigned and type(value) in ATOMS:
                    yield module, names[0]
            elif dotted in changed:
                yield module, names[0]
            elif type(value) is FunctionType:
                namespace = value.__globals__
                if _is_compared_library(owner := introspection.module_name(namespace)):
                    stored = operand_names(value.__code__, "STORE_GLOBAL")
                    yield from ((owner, name) for name in stored if type(namespace.get(name)) in ATOMS)


def _is_compared_library(module: str) -> bool:
    """Return whether a module is a library's whose options do not reach the workers in any case."""
    return module in sys.modules and module not in ACCESSORS and not is_excluded(module)


class Comparison:
    """The worker's side. It remembers each module as it was after its import, because calls may change it later."""

    def __init__(self, expected: Expected) -> None:
        self._expected = expected
        self._imported: dict[str, Digests] = {}
        # The modules that have passed since the last `update`.
        self._passed: set[str] = set()
        # Until the initializer has run: the globals that differ, with the objects that the import gave them.
        self._differing: dict[str, dict[str, object]] = {}

    def __contains__(self, module: str) -> bool:
        return module in self._expected.whole or module in self._expected.partial

    def update(self, expected: Expected) -> None:
        """Compare with newer digests from now on."""
        self._expected = expected
        self._passed.clear()

    def list_pending(self) -> list[str]:
        """Return the modules that may be imported, and have not passed yet."""
        expected = self._expected.whole.keys() | self._expected.partial.keys()
        return sorted((expected - self._passed) & sys.modules.copy().keys())

    def remember(self, modules: Iterable[str]) -> None:
        """Note the differences of modules that are imported before the initializer has ended."""
        for module in set(modules) - self._imported.keys():
            if names := [each.rpartition(".")[2] for each in self._compare(module)]:
                variables = vars(sys.modules[module])
                self._differing[module] = {name: variables.get(name, _MISSING) for name in names}

    def accept_initialized(self) -> None:
        """Accept the globals that the initializer has assigned, and those that it has made equal to the program's."""
        while self._differing:
            module, before = self._differing.popitem()
            variables = vars(sys.modules[module])
            digests = self._digest(module)
            wanted = self._read_wanted(module)
            for name, value in before.items():
                if variables.get(name, _MISSING) is not value:
                    self._imported[module][name] = None
                for key in (name, name + RESULT):
                    if key in wanted and digests.get(key) == wanted[key]:
                        self._imported[module][key] = None

    def check(self, modules: Iterable[str]) -> None:
        """Raise `ConfigError` if a global of these imported modules differs."""
        differences = {module: self._compare(module) for module in modules}
        self._passed.update(module for module, names in differences.items() if not names)
        if names := [name for each in differences.values() for name in each]:
            raise create_refusal(names)

    def forget_refused(self, modules: Iterable[str]) -> None:
        """Undo the import of those of the program's modules that have not passed, so that each import is refused."""
        for module in self._expected.whole.keys() & set(modules) - self._passed:
            package, _, name = module.rpartition(".")
            read_namespace(sys.modules.get(package)).pop(name, None)
            sys.modules.pop(module, None)
            del self._imported[module]

    def _compare(self, module: str) -> list[str]:
        wanted = self._read_wanted(module)
        if module not in self._imported:
            self._imported[module] = self._digest(module)
        own = self._imported[module]
        is_partial = module in self._expected.partial
        # The program may have begun to send these after this process has imported the module.
        if late := {name for name in wanted.keys() - own.keys() if is_partial or name.endswith(RESULT)}:
            own |= {name: each for name, each in self._digest(module).items() if name in late}
        if is_partial:
            own = {name: each for name, each in own.items() if name in wanted}
        return [] if own == wanted else find_differences(module, wanted, own)

    def _read_wanted(self, module: str) -> Digests:
        return self._expected.whole.get(module) or self._expected.partial.get(module, {})

    def _digest(self, module: str) -> Digests:
        wanted = self._read_wanted(module)
        variables = vars(sys.modules[module])
        with contextlib.ExitStack() as undo:
            # The program may have changed the result of a cached function, so this process needs one to compare.
            for key in (each for each in wanted if each.endswith(RESULT)):
                getter: Any = variables.get(key.removesuffix(RESULT))
                if type(getter) is introspection.Cached and not getter.cache_info().currsize:
                    undo.callback(getter.cache_clear)
                    with contextlib.suppress(Exception):  # it may need what an initializer sets up
                        getter()
            names = wanted if module in self._expected.partial else None
            return digest_module(module, names, Scope(self._expected.packages))
