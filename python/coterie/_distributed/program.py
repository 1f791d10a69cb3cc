"""The client's side: what a cluster gets of the program, and the comparison of globals.

A cluster gets no value that `settings` does not name, and no digest of one. So the first task of a program is answered
with a `Report` of its worker's digests. If they match, later tasks carry them, and each worker compares its own. The report
also names the modules that the imports lack, as one that loads plugins does; the next attempt brings them along.
"""

from __future__ import annotations

import copy
import os
import pickle
import sys
import threading
import uuid

from coterie._distributed import imports, modules
from coterie._distributed.imports import PickledSettings, Program, Report
from coterie._serialization.settings.digests import Digester, Digests, Variable, create_refusal
from coterie._serialization.settings.named import Selection, find_named_variables
from coterie._serialization.settings.recognition import is_candidate
from coterie._serialization.settings.second_import import Import, find_repeated
from coterie._serialization.settings.snapshots import Snapshot

# How many checks a connection remembers.
_CHECKS_MAX = 32


class _Judge:
    """Digests the program's modules, and decides which differences from a worker's are refused."""

    def __init__(self) -> None:
        self.digester = Digester()
        # Whether a second import has repeated a variable's digest in a worker.
        self._is_repeated: dict[tuple[Variable, bytes | None], bool] = {}

    def select_refused(self, report: Report, differences: set[Variable]) -> set[Variable]:
        """Return the differences in modules whose source was sent, and those of the others' settings.

        The second import runs on this machine, so that a value such as a host name is no setting.
        """
        sent = {each for each in differences if each[0] not in report.candidates}
        digests = {
            (module, key): [report.imported[module].get(key), report.now[module].get(key)]
            for module, key in differences - sent
            if is_candidate(key, report.candidates[module])
        }
        unknown = {each: pair for each, pair in digests.items() if (each, pair[0]) not in self._is_repeated}
        repeated = find_repeated(Import([*report.imported], dict(os.environ), self.digester.scope), unknown)
        self._is_repeated |= {(each, pair[0]): each in repeated for each, pair in unknown.items()}
        return sent | {each for each, pair in digests.items() if self._is_repeated[each, pair[0]]}


class Check:
    """The program that tasks carry, and this process's digests, which stay here."""

    def __init__(
        self,
        judge: _Judge,
        needed: frozenset[str],
        selection: Selection,
        settings: PickledSettings | None,
        call: str,
    ) -> None:
        self._judge = judge
        self._call = call
        self._needed = needed
        self._selection = selection
        self._settings = settings
        self._variants: dict[frozenset[str], Check] = {}
        self._ignored = frozenset[str]()
        self._digests, self.program = self._describe(uuid.uuid4().hex)

    def _describe(self, token: str) -> tuple[dict[str, Digests], Program]:
        sources = modules.read_needed(self._needed)
        others = frozenset() if self._selection is False else modules.find_own().difference(sources)
        digests = self._judge.digester.digest_modules(sources if self._selection is True else ())
        expected: dict[str, Digests] | None = None if sources else {}
        return digests, Program(
            token,
            imports.this_process(),
            sources,
            others,
            self._settings,
            bool(digests),
            self._call,
            expected,
        )

    def is_current(self, settings: PickledSettings | None) -> bool:
        """Return whether the program is still as it was."""
        digests, program = self._describe(self.program.token)
        is_same = program._replace(expected=self.program.expected) == self.program
        return is_same and digests == self._digests and settings == self._settings

    def without(self, names: frozenset[str] | None) -> Check:
        """Return a check that ignores these globals."""
        if names and names not in self._variants:
            variant = self._variants[names] = copy.copy(self)
            variant._ignored = names  # noqa: SLF001 - our own copy
            variant.program = self.program._replace(token=uuid.uuid4().hex, expected=None)
        return self._variants[names] if names else self

    @property
    def unchecked(self) -> Program:
        """The program for a task that runs whatever the worker's globals are."""
        return self.program._replace(token=f"{self.program.token}-unchecked", is_compared=False, expected={})

    @property
    def is_due(self) -> bool:
        """Whether a worker answers `program` with a report."""
        return self.program.expected is None

    def compare(self, report: Report) -> None:
        """Raise `ConfigError` if a global differs from a worker's. Otherwise tasks can be submitted again."""
        if report.token != self.program.token:  # it is about an earlier attempt
            return
        if report.missing:
            self._needed |= report.missing
            others = self.program.others - report.missing  # their files may be gone
            self._digests, program = self._describe(uuid.uuid4().hex)
            self.program = program._replace(others=program.others & others)
            return
        digests = {module: dict(each) for module, each in self._digests.items()}
        for module, _, name in (each.rpartition(".") for each in self._ignored):
            digests.get(module, {})[name] = None
        if refused := self._judge.select_refused(report, report.find_differences(digests)):
            raise create_refusal(refused, self._call, imports.REASON)
        if self.is_due:
            self.program = self.program._replace(expected=report.select(digests))


class Programs:
    """Describes this program for one cluster. A check that has passed is reused until something changes."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._judge = _Judge()
        self._checks: dict[tuple[frozenset[str], Selection, str], Check] = {}
        self._named: dict[tuple[str, ...], _NamedSettings] = {}

    def describe(self, needed: frozenset[str], selection: Selection, call: str) -> Check:
        """Return the check for tasks that refer to the `needed` modules. `call` is that of `Program`."""
        with self._lock:
            if (outer := imports.current.get()) is not None and selection is True:
                inherited = Check(self._judge, frozenset(), selection, None, call)
                inherited.program = outer  # a task's own computations belong to its client's program
                return inherited
            settings = None
            if isinstance(selection, tuple) and selection:
                named = self._named.setdefault(selection, _NamedSettings(selection))
                settings = named.read()
                needed |= named.modules
            check = self._checks.pop((needed, selection, call), None)
            if check is None or not check.is_current(settings):
                check = Check(self._judge, needed, selection, settings, call)
            self._checks[needed, selection, call] = check
            if len(self._checks) > _CHECKS_MAX:
                del self._checks[next(iter(self._checks))]
            return check


class _NamedSettings:
    """Reads the globals that `settings` names."""

    def __init__(self, names: tuple[str, ...]) -> None:
        self._names = names
        self._recorder = imports.NamedRecorder(names)
        self._last: tuple[Snapshot, PickledSettings] | None = None
        #: The modules that are named as a whole, and those that the values refer to.
        self.modules = frozenset[str]()

    def read(self) -> PickledSettings:
        snapshot = self._recorder.take_snapshot()
        if self._last is None or self._last[0].modules != snapshot.modules:
            variables = find_named_variables(self._names)
            names = tuple(f"{module}.{name}" for module in snapshot.modules for name in variables[module])
            pickled = pickle.dumps(snapshot)
            self._last = snapshot, PickledSettings(names, pickled)
            self.modules = modules.find_referenced([pickled]).union(sys.modules.keys() & self._names)
        return self._last[1]
