"""Sends the modules in the script's directory to a cluster's workers, as source text and plain globals.

A worker uses the source text only if it cannot import the module in any other way. It reports a module that it
has imported from other source, and an array or a large global if its own has another length.
"""

from __future__ import annotations

import ast
import collections
import contextlib
import functools
import hashlib
import linecache
import os
import pickle
import sys
import threading
import weakref
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from coterie._base.system import paths
from coterie._distributed.differences import Difference
from coterie._serialization.fingerprints import pickle_or_length, plain_length, plain_pickle
from coterie._serialization.introspection import defined_in, functions_in, globals_of
from coterie._serialization.reducing import Reducers
from coterie.exceptions import ConfigError

_Sources = dict[str, tuple[str, str]]
# For each global of a module: its pickle, or its length if it is an array or too large to send.
_Globals = dict[str, bytes | int]
_Values = dict[str, _Globals]

# Tells apart processes that have the same id on different machines.
_PROGRAM = os.urandom(8).hex()
# On a worker: the modules that clients have sent, by their digest.
received: weakref.WeakValueDictionary[str, Modules] = weakref.WeakValueDictionary()
# Keeps recently received modules alive. A task that was submitted before a global changed needs the older version.
_recent: collections.deque[Modules] = collections.deque(maxlen=32)
# `_importing.depth` counts a worker thread's nested imports of the script's modules.
_importing = threading.local()
#: On a worker: the globals that currently hold values set by a pool's initializer, as pairs of namespace id and name.
reserved: set[tuple[int, str]] = set()
#: On a worker: what `reserved` held while the current task ran.
reserved_for_task: ContextVar[frozenset[tuple[int, str]]] = ContextVar("reserved_for_task")
# On a worker: the pickles that were last assigned to the globals of each module.
_assigned: weakref.WeakKeyDictionary[ModuleType, dict[str, bytes]] = weakref.WeakKeyDictionary()
# On a worker: the lengths of each module's globals, as its import or the last assignment has left them.
_lengths: weakref.WeakKeyDictionary[ModuleType, dict[str, int | None]] = weakref.WeakKeyDictionary()
_assigning = threading.Lock()
# A client-side cache of the last search for the script's modules: the length of `sys.modules` at that time,
# the modules that were found, and the `Modules` object that was last sent.
_search: tuple[int, dict[str, _Imported], Modules | None] = (-1, {}, None)


class _Imported(NamedTuple):
    """One of the script's modules on the client. `source` has its file name, and its text when it was first read."""

    module: ModuleType
    spec: ModuleSpec
    source: tuple[str, str]
    #: One set for each function in the module: the names of the globals that the function assigns.
    groups: list[set[str]]
    #: The code of its functions when `source` was read.
    codes: Sequence[CodeType] = ()


class Modules:
    """The file name, source and pickled globals of each module, by name. Unpickling makes the modules importable."""

    def __init__(self, sources: _Sources, values: _Values, sender: str) -> None:
        self.sources = sources
        self.values = values
        self.sender = sender
        self.digest = hashlib.sha256(pickle.dumps((sources, values, sender))).hexdigest()[:16]

    def __reduce__(self) -> tuple[object, ...]:
        return _receive, (self.sources, self.values, self.sender)

    def assign(self) -> None:
        """Assign the client's globals to this worker's imported modules, now and after each later import."""
        if self.sender == _this_process():
            return  # the worker is a thread of the client, whose globals may be newer
        _own_files.sent = self
        if _own_files not in sys.meta_path and PathFinder in sys.meta_path:
            sys.meta_path.insert(sys.meta_path.index(PathFinder), _own_files)
        for name, values in self.values.items():
            if values and (spec := _spec(name)) is not None and not getattr(spec, "_initializing", False):
                _assign(sys.modules[name], values)

    def differences(self) -> list[Difference]:
        """Return how this worker's imported modules differ from the client's. Call it after a task."""
        if self.sender == _this_process():
            return []
        differences: list[Difference] = []
        for name, (_, text) in self.sources.items():
            module = sys.modules.get(name)
            if type(module) is ModuleType and not getattr(_spec(name), "_initializing", False):
                differences += _compare_source(module, text)
                differences += _compare_lengths(module, self.values[name])
        return differences

    def activate(self) -> None:
        """Import from these sources from now on, and unload the modules that came from different sources."""
        if self in sys.meta_path:
            return
        loaders = {name: getattr(sys.modules.get(name), "__loader__", None) for name in self.sources}
        # Unload either all sent modules or none, because an unchanged module may hold objects from a changed one.
        sent = {name: loader for name, loader in loaders.items() if isinstance(loader, Modules)}
        if any(loader.sources[name] != self.sources[name] for name, loader in sent.items()):
            for name in sent:
                sys.modules.pop(name, None)
        sys.meta_path[:] = [*(finder for finder in sys.meta_path if not isinstance(finder, Modules)), self]

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        if name not in self.sources:
            return None
        loader: Any = self
        file, _text = self.sources[name]
        return ModuleSpec(name, loader, is_package=file.endswith("__init__.py"))

    def create_module(self, _: ModuleSpec) -> None:
        pass

    def exec_module(self, module: ModuleType) -> None:
        file, text = self.sources[module.__name__]
        module.__file__ = file
        linecache.cache[file] = (len(text), None, text.splitlines(keepends=True), file)  # for tracebacks
        with _then_assigning(module):
            exec(compile(text, file, "exec", dont_inherit=True), vars(module))  # noqa: S102 - an import


class _OwnFiles:
    """Finds the script's modules on the worker's own path, with a loader that assigns their globals."""

    sent: Modules | None = None

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if self.sent is None or name not in self.sent.sources:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _OwnLoader(name, spec.loader.path)
        return spec


class _OwnLoader(SourceFileLoader):
    #: The source at the time of the import. The file may have been edited since.
    text: str | None = None

    def exec_module(self, module: ModuleType) -> None:
        self.text = self.get_source(self.name)
        with _then_assigning(module):
            super().exec_module(module)


_own_files = _OwnFiles()


@contextlib.contextmanager
def _then_assigning(module: ModuleType) -> Iterator[None]:
    """Assign globals only after the outermost import has finished.

    This matches the client, where the modules also ran before their globals changed.
    """
    depth = getattr(_importing, "depth", 0)
    _importing.depth = depth + 1
    try:
        yield
    finally:
        _importing.depth = depth
    if not depth and (sent := _own_files.sent) is not None:
        sent.assign()
        _assign(module, sent.values.get(module.__name__, {}))


def _this_process() -> str:
    return f"{_PROGRAM}-{os.getpid()}"


def _receive(sources: _Sources, values: _Values, sender: str) -> Modules:
    modules = Modules(sources, values, sender)
    modules = received.setdefault(modules.digest, modules)
    if modules not in _recent:
        _recent.append(modules)
    modules.activate()
    return modules


def of_script(references: Reducers | None = None) -> Modules | None:
    """Return the modules imported from the script's directory, or from the working directory if there is no script.

    Objects of the types in `references` count as plain data.
    """
    global _search  # noqa: PLW0603 - a cache
    count, imported, modules = _search
    if "IPython.extensions.autoreload" in sys.modules:
        imported = {name: _after_autoreload(each) for name, each in imported.items()}
    # A module that was reloaded has a new spec.
    current = {name: each for name, each in imported.items() if _spec(name) is each.spec}
    if count != len(sys.modules) or len(current) != len(imported):
        count = len(sys.modules)
        imported = _beside_script(current)
    sources = {name: each.source for name, each in imported.items()}
    values = {name: _values_of(each.module, each.groups, references) for name, each in imported.items()}
    if modules is None or (modules.sources, modules.values) != (sources, values):
        modules = Modules(sources, values, _this_process()) if sources else None
    _search = (count, imported, modules)
    return modules


def _beside_script(known: dict[str, _Imported]) -> dict[str, _Imported]:
    """Find the script's modules. The files of known modules are not read again, as they may have been edited."""
    script = None if _spec("__main__") else getattr(sys.modules["__main__"], "__file__", None)
    root = paths.directory_of_script(script) if script else str(Path.cwd())
    imported = {}
    for name, module in list(sys.modules.items()):
        spec = _spec(name)
        if spec is None or spec.name != name or name.partition(".")[0] == "coterie":
            continue
        stem = os.path.join(root, *name.split("."))  # noqa: PTH118 - this runs for each module, and pathlib is slow
        package = f"{stem}{os.sep}__init__.py"
        if _is_among(spec.origin, [f"{stem}.py", package]):
            with contextlib.suppress(OSError):  # the file was deleted after the import
                imported[name] = known.get(name) or _read(module, spec, spec.origin)
        elif spec.origin is None and _is_among(stem, spec.submodule_search_locations or ()):
            imported[name] = _Imported(module, spec, (package, ""), [])  # a namespace package
    return imported


def _is_among(path: object, others: Iterable[str]) -> bool:
    """Return whether a path is among others. Windows ignores case, and editors write drives in both cases."""
    return isinstance(path, str) and os.path.normcase(path) in map(os.path.normcase, others)


def _read(module: ModuleType, spec: ModuleSpec, file: str) -> _Imported:
    text = decode_source(Path(file).read_bytes())
    if type(module) is not ModuleType:  # a lazy module, which any attribute access would load
        return _Imported(ModuleType(spec.name), spec, (file, text), [])
    # Check only modules that the standard loader imported, because other loaders, such as pytest's, rewrite the code.
    if type(spec.loader) is SourceFileLoader and _is_edited(module, file, text):
        raise ConfigError(
            f"the module {spec.name} was edited after this program imported it, so workers would run different code: "
            f"call importlib.reload({spec.name}), or restart the program"
        )
    return _describe(module, spec, file, text)


def _after_autoreload(known: _Imported) -> _Imported:
    """Read a module again if its functions have changed. IPython's autoreload patches them, and keeps the spec."""
    if [each.__code__ for each in functions_in(known.module)] == list(known.codes):
        return known
    file, text = known.source
    with contextlib.suppress(OSError):  # the file was deleted after the import
        text = decode_source(Path(file).read_bytes())
    # `_is_edited` does not apply, because a function that is compiled alone can have other bytecode.
    return _describe(known.module, known.spec, file, text)


def _describe(module: ModuleType, spec: ModuleSpec, file: str, text: str) -> _Imported:
    groups = [names for each in defined_in(module) if (names := globals_of([each], "STORE_GLOBAL"))]
    return _Imported(module, spec, (file, text), groups, [each.__code__ for each in functions_in(module)])


def _spec(name: str) -> Any:
    module = sys.modules.get(name)
    # Avoid `getattr`, which would load a lazy module.
    is_module = issubclass(type(module), ModuleType)
    return object.__getattribute__(module, "__dict__").get("__spec__") if is_module else None


# Module state that the source file does not show: the code as it was imported, and the current globals


def _fingerprint(value: object) -> object:
    """Return a value that is equal for two code objects that differ only in line numbers."""
    if isinstance(value, CodeType):
        return value.co_code, value.co_names, tuple(map(_fingerprint, value.co_consts))
    return frozenset(map(repr, value)) if isinstance(value, frozenset) else repr(value)


def _is_edited(module: ModuleType, file: str, text: str) -> bool:
    """Whether the source defines a function of a module differently from the imported version."""
    try:
        codes = [compile(text, file, "exec", dont_inherit=True)]
    except SyntaxError:
        return True
    defined: dict[str, list[object]] = {}
    for code in codes:
        codes.extend(each for each in code.co_consts if isinstance(each, CodeType))
        defined.setdefault(code.co_qualname, []).append(_fingerprint(code))
    # Ignore a function that is missing from the source, because it may be left over from before a reload. If
    # a task uses it, the worker reports it as missing.
    imported = [function.__code__ for function in defined_in(module)]
    both = [code for code in imported if code.co_filename == file and code.co_qualname in defined]
    return any(_fingerprint(code) not in defined[code.co_qualname] for code in both)


def _values_of(module: ModuleType, groups: list[set[str]], references: Reducers | None) -> _Globals:
    """Pickle the globals of a module that are plain data. For `groups`, see `_Imported`."""
    pickles = {
        name: _pickle_global(value, references)
        for name, value in list(vars(module).items())
        if not name.startswith("__")
    }
    # If a function assigns a global that cannot be sent, send none of the globals that it assigns. For
    # example, an `is_loaded` flag must not be sent without the loaded object.
    unsendable = {name for name, data in pickles.items() if not isinstance(data, bytes)}
    withheld = {name for names in groups if names & unsendable for name in names} - unsendable
    return {name: data for name, data in pickles.items() if data is not None and name not in withheld}


def _pickle_global(value: object, references: Reducers | None) -> bytes | int | None:
    with contextlib.suppress(Exception):  # a reference is left over from an earlier connection
        return None if callable(value) else pickle_or_length(value, references)
    return None


def _assign(module: ModuleType, values: _Globals) -> None:
    """Set the globals that have changed on the client. Other globals keep the values from initializers and tasks."""
    namespace = vars(module)
    with _assigning:
        assigned = _assigned.setdefault(module, {})
        if module not in _lengths:
            _lengths[module] = {name: plain_length(value) for name, value in list(namespace.items())}
        for name, data in values.items():
            if (
                isinstance(data, bytes)
                and assigned.get(name) != data
                and (id(namespace), name) not in reserved
            ):
                # Keep an existing object that is equal, because other objects may refer to it.
                if name not in namespace or plain_pickle(namespace[name]) != data:
                    namespace[name] = pickle.loads(data)
                assigned[name] = data
                _lengths[module][name] = plain_length(namespace[name])


# How a worker's module differs from the client's


def _compare_source(module: ModuleType, text: str) -> Iterator[Difference]:
    loader = vars(module).get("__loader__")
    if type(loader) not in (_OwnLoader, SourceFileLoader):
        return
    if _has_other_code(module, getattr(loader, "text", None), text):
        message = (
            f"A worker runs other code for the module {module.__name__} than this program, because it has imported "
            f"another version of {module.__file__}. Give the workers the current file, and restart them."
        )
        yield f"{module.__name__} {zlib.crc32(text.encode())}", message  # each edit gets its own warning


@functools.lru_cache(256)
def _has_other_code(module: ModuleType, imported: str | None, text: str) -> bool:
    if imported is None:  # it was imported before any client sent it, so only its functions can be compared
        return _is_edited(module, str(module.__file__), text)
    # Comments and layout do not count.
    return imported != text and ast.dump(ast.parse(imported)) != ast.dump(ast.parse(text))


@functools.lru_cache(256)
def _assigned_by_functions(module: ModuleType) -> set[str]:
    return globals_of(defined_in(module), "STORE_GLOBAL")


def _compare_lengths(module: ModuleType, values: _Globals) -> Iterator[Difference]:
    namespace = vars(module)
    for name, length in values.items():
        if isinstance(length, bytes) or (id(namespace), name) in reserved_for_task.get():
            continue
        own = plain_length(namespace.get(name))
        if own is None and name in _assigned_by_functions(module):
            continue  # a task that needs it can load it
        # If the length has changed here, tasks fill the global themselves, as they do a cache.
        if own != length and own == _lengths.get(module, {}).get(name):
            subject = f"{module.__name__}.{name}"
            message = (
                f"The global {subject} is not sent, because of its size or type. It holds {length} items in this "
                f"program, but {own or 'none'} on a worker. Remove the data from the global, and pass it as an "
                "argument or load it in the function."
            )
            yield subject, message
