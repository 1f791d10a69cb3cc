"""The worker's side: imports the modules that a client's tasks need, checks them, and applies its named settings.

A worker outlives programs, and may serve several at a time. If a task needs other source or other settings than the
modules have, it waits for the running tasks, and then the modules are imported anew, so that no cache outlives them.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import linecache
import os
import pickle
import socket
import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import decode_source
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from coterie._base.contexts import contextmanager
from coterie._distributed import modules
from coterie._distributed.modules import Source
from coterie._serialization.settings.digests import (
    Digests,
    Variable,
    create_refusal,
    digest_module,
    find_differences,
)
from coterie._serialization.settings.named import find_named_variables
from coterie._serialization.settings.receiver import Receiver
from coterie._serialization.settings.recognition import Candidates, find_candidates
from coterie._serialization.settings.snapshots import Recorder, Snapshot
from coterie._serialization.settings.values import Scope
from coterie.exceptions import ConfigError

Sources = dict[str, Source]

# Tells apart processes that have the same id on different machines.
_TOKEN = os.urandom(8).hex()
# How many programs a worker remembers to have checked.
_CHECKED_MAX = 1024
#: Why every difference in a module is refused.
REASON = "they run on a cluster"
_REMEDY = "Leave them out of settings=, and set them in your function."


class PickledSettings(NamedTuple):
    """The full names of the globals that the argument `settings` selects, and the pickle of their snapshot."""

    names: tuple[str, ...]
    pickled: bytes


class Program(NamedTuple):
    """What each task carries of its client."""

    token: str
    sender: str
    sources: Sources
    #: The names of the client's other modules. Tasks must not import these, because they are not checked.
    others: frozenset[str]
    settings: PickledSettings | None
    is_compared: bool
    #: The call that takes `settings`, with ``{}`` in its place.
    call: str
    #: The digests that an earlier worker has reported; None asks for a report.
    expected: dict[str, Digests] | None

    def __reduce__(self) -> tuple[object, ...]:
        return _receive, tuple(self)


class Report(NamedTuple):
    """A worker's digests: right after the import, and now. A module that was imported later may have changed them."""

    token: str
    imported: dict[str, Digests]
    now: dict[str, Digests]
    #: For the modules that the worker has imported from its own files. Of these, only the settings are compared.
    candidates: dict[str, Candidates]
    #: The modules that the imports have asked for, although no import statement names them.
    missing: frozenset[str] = frozenset()

    def find_differences(self, expected: dict[str, Digests]) -> set[Variable]:
        """Return the variables that had the expected value at neither time."""
        earlier, later = (
            {
                variable
                for module in each
                for variable in find_differences(module, expected.get(module, {}), each[module])
            }
            for each in (self.imported, self.now)
        )
        return earlier & later

    def select(self, expected: dict[str, Digests]) -> dict[str, Digests]:
        """Return the expected digests, but only those that the worker has reported itself."""
        return {
            module: {
                name: digest
                if digest in (self.imported[module].get(name), self.now[module].get(name))
                else None
                for name, digest in expected[module].items()
            }
            for module in self.now
        }


class NamedRecorder(Recorder):
    """Takes snapshots of the named globals alone, without the environment, libraries' options or other modules."""

    def take_snapshot(self) -> Snapshot:
        return super().take_snapshot()._replace(libraries={}, environment={}, is_django_ready=False)

    def _find_own_modules(self) -> list[str]:
        self._own_modules = [*modules.read_needed(find_named_variables(self._names))]
        return self._own_modules


#: The program of the running task.
current: ContextVar[Program | None] = ContextVar("program", default=None)


def this_process() -> str:
    """Return a name that no other process has."""
    return f"{_TOKEN}-{os.getpid()}"


def offer(sources: Sources) -> None:
    """Make modules importable, because the inputs of a task may be unpickled before it starts."""
    _finder.sources = _finder.sources | sources
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


def _receive(*fields: Any) -> Program:
    program = Program(*fields)
    if program.sender != this_process():
        offer(program.sources)
    return program


_load = functools.lru_cache(8)(pickle.loads)


@contextmanager
def running(sent: Program | bytes | None) -> Iterator[Report | None]:
    """Prepare for a task, or raise `ConfigError`. Provide a report if the task must return that instead of running."""
    program: Program | None = _load(sent) if isinstance(sent, bytes) else sent
    if program is None or program.sender == this_process():  # a thread of the client has its modules
        yield Report(program.token, {}, {}, {}) if program is not None and program.expected is None else None
        return
    token = current.set(program)
    try:
        with _worker.serving(program) as report:
            yield report
    finally:
        current.reset(token)


def find_needed_modules() -> dict[str, object]:
    """Return the modules that the running task needs."""
    program = current.get()
    return {name: sys.modules.get(name) for name in program.sources} if program else {}


class _Worker:
    """The programs' modules in this process."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._running = 0
        self._checked: set[str] = set()
        self._imported: dict[str, Digests] = {}
        self._candidates: dict[str, Candidates] = {}
        self._settings: PickledSettings | None = None
        self._receiver: Receiver | None = None
        # The earlier values of the named globals in modules that cannot be imported anew.
        self._original: Snapshot | None = None

    @contextmanager
    def serving(self, program: Program) -> Iterator[Report | None]:
        with self._changed:
            report = None if program.token in self._checked else self._prepare(program)
            self._running += 1
        try:
            yield report
        finally:
            with self._changed:
                self._running -= 1
                self._changed.notify_all()

    def _prepare(self, program: Program) -> Report | None:
        self._changed.wait_for(lambda: not self._running or self._fits(program))
        offer(program.sources)
        if not self._fits(program):
            self._unload()
            self._receive_settings(program)
        _finder.missing = frozenset()
        with self._receiver.importing() if self._receiver else contextlib.nullcontext():
            names = [name for name, source in program.sources.items() if _import(name, source)]
        if missing := _finder.missing:
            self._changed.wait_for(lambda: not self._running)
            self._unload()  # a module may have caught the error
            if program.expected is None:
                return Report(program.token, {}, {}, {}, missing)
            raise _refuse_import(min(missing))
        if self._receiver is None:
            self._remember(name for name in names if name not in self._imported)
        if program.is_compared or program.expected is None:
            report = self._report(program.token, names if program.is_compared else [])
            if program.expected is None:
                return report
            # The program has the first worker's settings. A value that this worker's import does not give is none.
            differences = report.find_differences(program.expected)
            if refused := [each for each in differences if each[0] not in report.candidates]:
                raise create_refusal(refused, program.call, REASON)
        if len(self._checked) >= _CHECKED_MAX:
            self._checked.clear()
        self._checked.add(program.token)
        return None

    def _remember(self, names: Iterable[str]) -> None:
        for name in names:
            digests = self._imported[name] = digest_module(name)
            if vars(sys.modules[name]).get("__loader__") is not _finder:
                self._candidates[name] = find_candidates(name, digests, Scope())

    def _report(self, token: str, names: list[str]) -> Report:
        imported = {name: self._imported[name] for name in names}
        candidates = {name: self._candidates[name] for name in names if name in self._candidates}
        return Report(token, imported, {name: digest_module(name) for name in names}, candidates)

    def _fits(self, program: Program) -> bool:
        return program.settings == self._settings and all(
            _is_same_code(_finder.texts[name], source.text)
            for name, source in program.sources.items()
            if name in _finder.texts and name in sys.modules
        )

    def _unload(self) -> None:
        """Unload all modules of programs, because an unchanged one may hold objects of a changed one."""
        for name in list(_finder.texts):
            sys.modules.pop(name, None)
            self._imported.pop(name, None)
            self._candidates.pop(name, None)
        _finder.texts.clear()
        self._checked.clear()
        if self._receiver is not None:
            sys.meta_path.remove(self._receiver)
        original = self._original
        self._settings = self._receiver = self._original = None
        if original is not None:
            receiver = Receiver(original, _REMEDY)
            sys.meta_path.remove(receiver)
            with receiver.importing():
                pass

    def _receive_settings(self, program: Program) -> None:
        if program.settings is None:
            return
        lasting = []
        for name in program.settings.names:
            module, _, key = name.rpartition(".")
            if module not in program.sources and module not in program.others:  # it is a library's
                importlib.import_module(module)
            if hasattr(sys.modules.get(module), key):
                lasting.append(name)
        with contextlib.suppress(ConfigError):  # a value that cannot be copied
            self._original = NamedRecorder(tuple(lasting)).take_snapshot()
        self._receiver = Receiver(pickle.loads(program.settings.pickled), _REMEDY)
        self._settings = program.settings
        with self._receiver.initializing():
            pass  # only from now on does it raise if it cannot apply a setting


def _import(name: str, source: Source) -> bool:
    """Import a module, and return whether that has worked. Raise if this worker has other code for it."""
    module = sys.modules.get(name)
    if type(module) is ModuleType and name not in _finder.texts:  # the worker has imported it for itself
        file = vars(module).get("__file__")
        is_plain = type(vars(module).get("__loader__")) is SourceFileLoader
        if _has_other_code(file, source) or (is_plain and modules.is_edited(module, str(file), source.text)):
            raise _refuse_code(name, file)
    try:
        importlib.import_module(name)
    except ConfigError:
        if not _finder.missing:
            raise
        return False
    except Exception:  # noqa: BLE001 - a task that runs the import statement gets the error
        return False
    return True


class _Finder:
    """Imports the programs' modules: from the worker's own file if it has one, or else from their source."""

    def __init__(self) -> None:
        self.sources: Sources = {}
        #: The text from which each module was imported.
        self.texts: dict[str, str] = {}
        #: The modules that were refused because they were not sent.
        self.missing = frozenset[str]()

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        program = current.get()
        if program is not None and name in program.others:
            self.missing |= {name}
            raise _refuse_import(name)
        if (source := (program.sources if program else self.sources).get(name)) is None:
            return None
        finders = [
            each for each in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(each, "find_spec")
        ]
        spec = next(filter(None, (each.find_spec(name, path, target) for each in finders)), None)
        # A directory without `__init__.py`, such as one for data, does not stand for a module that has code.
        if spec is None or (spec.origin is None and source.text):
            loader: Any = self
            spec = ModuleSpec(
                name, loader, loader_state=source, is_package=source.file.endswith("__init__.py")
            )
        elif _has_other_code(spec.origin, source):
            if program is not None:
                raise _refuse_code(name, spec.origin)
            return spec
        self.texts[name] = source.text
        return spec

    def create_module(self, _: ModuleSpec) -> None:
        pass

    def exec_module(self, module: Any) -> None:
        file, text = module.__spec__.loader_state
        module.__file__ = file
        linecache.cache[file] = (len(text), None, text.splitlines(keepends=True), file)  # for tracebacks
        exec(compile(text, file, "exec", dont_inherit=True), vars(module))  # noqa: S102 - an import


_finder = _Finder()
_worker = _Worker()


def _has_other_code(file: str | None, source: Source) -> bool:
    if file is None or not file.endswith(".py"):
        return False
    with contextlib.suppress(OSError):  # it is in an archive, or was deleted
        return not _is_same_code(decode_source(Path(file).read_bytes()), source.text)
    return False


def _is_same_code(first: str, second: str) -> bool:
    """Return whether two texts differ at most in comments and layout."""
    with contextlib.suppress(SyntaxError):
        return first == second or ast.dump(ast.parse(first)) == ast.dump(ast.parse(second))
    return False


def _refuse_import(name: str) -> ConfigError:
    return ConfigError(
        f"a task loads the module {name}, which none of its import statements names, so it was not sent or checked. "
        f"Add `import {name}` to your function, or give settings=False to use the workers' own modules"
    )


def _refuse_code(name: str, file: str | None) -> ConfigError:
    return ConfigError(
        f"worker {os.getpid()} on {socket.gethostname()} has other code for the module {name} than this program, in "
        f"{file}. Give the workers the current file, or remove theirs, and restart them"
    )
