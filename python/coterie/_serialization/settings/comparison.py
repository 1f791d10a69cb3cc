"""Without `settings=`, a local worker refuses to work if a global differs from the program's right after its import."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable
from types import FunctionType
from typing import Any, NamedTuple

from coterie._base.inspection.objects import read_namespace
from coterie._serialization import introspection, script
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.settings.digests import (
    RESULT,
    Digester,
    Digests,
    Variable,
    create_refusal,
    digest_module,
    find_differences,
    name_global,
)
from coterie._serialization.settings.named import Selection
from coterie._serialization.settings.recognition import Candidates, find_candidates, is_candidate
from coterie._serialization.settings.second_import import Import, find_repeated
from coterie._serialization.settings.snapshots import Recorder, Snapshot
from coterie._serialization.settings.values import Scope

_MISSING = object()


class Policy(NamedTuple):
    """What workers compare, and what their refusal says."""

    #: The call that takes `settings`, with ``{}`` in its place.
    call: str
    #: Why the workers import, although the program may expect a fork. Then every difference is refused. If it is
    #: empty, the replaced library's workers import too, and only settings are compared.
    reason: str = ""


class Expected(NamedTuple):
    """The program's digests."""

    #: By module. Of the script, only the globals that its functions use are compared.
    digests: dict[str, Digests]
    scope: Scope
    policy: Policy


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


def record_program(
    selection: Selection, main: GuardedMain | None, policy: Policy
) -> tuple[Snapshot, Expected | None]:
    """Return the arguments of a `Receiver`. `main` is given if the workers import the script."""
    snapshot = Recorder(selection if isinstance(selection, tuple) else (), main).take_snapshot()
    if selection is not True:
        return snapshot, None
    expected = read_expected(snapshot, create_digester(snapshot), policy)
    if main is not None:
        expected.digests["__main__"] = digest_module("__main__", script.find_used_globals(), expected.scope)
    return snapshot, expected


def create_digester(snapshot: Snapshot, *, follows_code: bool = True) -> Digester:
    """Return a digester for which the classes of the program's modules are its own, even if they are installed."""
    return Digester(
        Scope(frozenset(name.partition(".")[0] for name in snapshot.own_modules)), follows_code=follows_code
    )


def read_expected(snapshot: Snapshot, digester: Digester, policy: Policy) -> Expected:
    """Digest the globals of the program's modules."""
    return Expected(digester.digest_modules(snapshot.own_modules), digester.scope, policy)


class _Imported(NamedTuple):
    """A module as it was after its import."""

    digests: Digests
    candidates: Candidates
    origin: Import


class Comparison:
    """The worker's side. It remembers each module as it was after its import, because calls may change it later."""

    def __init__(self, expected: Expected) -> None:
        self._expected = expected
        self._imported: dict[str, _Imported] = {}
        # The modules that have passed since the last `update`.
        self._passed: set[str] = set()
        # Until the initializer has run: the globals that differ, with the objects that the import gave them.
        self._differing: dict[str, dict[str, object]] = {}
        # Whether a second import has repeated the value of a variable.
        self._is_repeated: dict[Variable, bool] = {}
        self._unreported: set[Variable] = set()

    def update(self, expected: Expected) -> None:
        """Compare with newer digests from now on."""
        self._expected = expected
        self._passed.clear()

    def list_pending(self) -> list[str]:
        """Return the modules that may be imported, and have not passed yet."""
        return sorted((self._expected.digests.keys() - self._passed) & sys.modules.copy().keys())

    def take_own_variables(self) -> set[Variable]:
        """Return the variables that have differed without being settings, since the last call."""
        variables, self._unreported = self._unreported, set()
        return variables

    def remember(self, modules: Iterable[str]) -> None:
        """Note the differences of modules that are imported before the initializer has ended."""
        for module, key in self._compare(set(modules) - self._imported.keys()):
            name = name_global(key)
            self._differing.setdefault(module, {})[name] = vars(sys.modules[module]).get(name, _MISSING)

    def accept_initialized(self) -> None:
        """Accept the globals that the initializer has assigned, and those that it has made equal to the program's."""
        while self._differing:
            module, before = self._differing.popitem()
            variables = vars(sys.modules[module])
            imported, now = self._imported[module].digests, self._digest(module)
            wanted = self._expected.digests[module]
            for name, value in before.items():
                if variables.get(name, _MISSING) is not value:
                    imported[name] = None
            for _, key in find_differences(module, wanted, imported):
                if now.get(key) == wanted.get(key):
                    imported[key] = None

    def check(self, modules: list[str]) -> None:
        """Raise `ConfigError` if a global of these imported modules differs, and the policy refuses that."""
        refused = differences = self._compare(modules)
        if not self._expected.policy.reason:
            refused = self._select_settings(differences)
            self._unreported |= differences - refused
        self._passed |= set(modules) - {module for module, _ in refused}
        if refused:
            raise create_refusal(refused, *self._expected.policy)

    def forget_refused(self, modules: Iterable[str]) -> None:
        """Undo the import of those of the program's modules that have not passed, so that each import is refused."""
        for module in set(modules) - self._passed - {"__main__"}:
            package, _, name = module.rpartition(".")
            read_namespace(sys.modules.get(package)).pop(name, None)
            sys.modules.pop(module, None)
            del self._imported[module]

    def _select_settings(self, variables: set[Variable]) -> set[Variable]:
        candidates = {each for each in variables if is_candidate(each[1], self._imported[each[0]].candidates)}
        while unknown := candidates - self._is_repeated.keys():
            # A module that was imported later may change an earlier one, so each import is repeated as it was.
            origin = self._imported[min(unknown)[0]].origin
            digests = {
                (module, key): [self._imported[module].digests.get(key)]
                for module, key in unknown
                if self._imported[module].origin is origin
            }
            repeated = find_repeated(origin, digests)
            self._is_repeated |= {each: each in repeated for each in digests}
        return set(filter(self._is_repeated.get, candidates))

    def _compare(self, modules: Iterable[str]) -> set[Variable]:
        expected = self._expected
        origin = None
        differences: set[Variable] = set()
        for module in modules:
            if module not in self._imported:
                origin = origin or self._describe_import()
                own = self._digest(module)
                candidates = {} if expected.policy.reason else find_candidates(module, own, expected.scope)
                self._imported[module] = _Imported(own, candidates, origin)
            wanted, own = expected.digests[module], self._imported[module].digests
            if own != wanted:
                differences.update(find_differences(module, wanted, own))
        return differences

    def _describe_import(self) -> Import:
        modules = [name for name in sys.modules.copy() if name in self._expected.digests]
        return Import(modules, dict(os.environ), self._expected.scope)

    def _digest(self, module: str) -> Digests:
        wanted = self._expected.digests[module]
        variables = vars(sys.modules[module])
        # The program may have changed the result of a cached function, so this process needs one to compare.
        results = [key for key in wanted if key.endswith(RESULT) and self._expected.policy.reason]
        with contextlib.ExitStack() as undo:
            for key in results:
                getter: Any = variables.get(name_global(key))
                if type(getter) is introspection.Cached and not getter.cache_info().currsize:
                    undo.callback(getter.cache_clear)
                    with contextlib.suppress(Exception):  # it may need what an initializer sets up
                        getter()
            return digest_module(module, wanted if module == "__main__" else None, self._expected.scope)
