"""Finds the program's own modules that tasks need, and reads their source as the program has imported it."""

from __future__ import annotations

import ast
import contextlib
import functools
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import decode_source
from pathlib import Path
from types import CodeType, ModuleType
from typing import NamedTuple

from coterie._base.inspection.bytecode import outline_code, walk_code
from coterie._base.inspection.imports import find_imports, with_packages
from coterie._base.inspection.objects import read_namespace
from coterie._base.inspection.origins import is_user_code
from coterie._distributed.references import find_references
from coterie._serialization.introspection import defined_in, functions_in
from coterie.exceptions import ConfigError

# The conditions of blocks that no import runs.
_NEVER_TRUE = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")


class Source(NamedTuple):
    """A module's file. A namespace package has an empty ``__init__.py``."""

    file: str
    text: str


class _Imported(NamedTuple):
    """A module as it was read. A reload gives it another spec, and IPython's autoreload other `codes`."""

    spec: ModuleSpec
    codes: list[CodeType]
    source: Source


_imported: dict[str, _Imported] = {}
# The names in `sys.modules` at the last search, and the program's among them.
_search: tuple[list[str], frozenset[str]] = ([], frozenset())


def find_own() -> frozenset[str]:
    """Return the names of the program's imported modules that have source, and of their packages."""
    global _search  # noqa: PLW0603 - a cache
    modules = sys.modules.copy()
    if _search[0] != [*modules]:
        names = (name for name, module in modules.items() if _is_own(name, module))
        packages = {each for name in names for each in with_packages(name) if each in modules}
        namespaces = {name for name in packages if getattr(_spec(name), "origin", "") is None}
        _search = (
            [*modules],
            frozenset(namespaces.union(name for name in packages if _is_own(name, modules[name]))),
        )
    return _search[1]


def _is_own(name: str, module: ModuleType) -> bool:
    spec = _spec(name)
    return (
        spec is not None and spec.name == name and str(spec.origin).endswith(".py") and is_user_code(module)
    )


def _spec(name: str) -> ModuleSpec | None:
    spec = read_namespace(sys.modules.get(name)).get("__spec__")
    return spec if isinstance(spec, ModuleSpec) else None


def find_referenced(pickles: Iterable[bytes]) -> frozenset[str]:
    """Return the program's modules that pickles refer to, or that the functions in them import."""
    own = find_own()
    names, codes = find_references(pickles, frozenset(name.partition(".")[0] for name in own))
    specs = filter(None, map(_spec, own if codes else ()))
    packages = {spec.origin: spec.parent for spec in specs}
    for code in codes:
        names.update(_expand_stars(find_imports(code, packages.get(code.co_filename))))
    return own.intersection(each for name in names for each in with_packages(name))


def read_needed(names: Iterable[str]) -> dict[str, Source]:
    """Return the source of those of these modules that are the program's, and of those that they import."""
    own = find_own()
    sources: dict[str, Source] = {}
    pending = sorted(names)
    for wanted in pending:
        for name in with_packages(wanted):
            if name in own and name not in sources and (spec := _spec(name)) is not None:
                with contextlib.suppress(OSError):  # the file was deleted after the import
                    sources[name] = _read(spec)
                    pending += _expand_stars(_imports_of(sources[name], spec.parent))
    return sources


def _expand_stars(names: list[str]) -> Iterator[str]:
    """Add the submodules that ``from package import *`` imports, which are those in ``__all__``."""
    for name in names:
        if name.endswith(".*"):
            members = read_namespace(sys.modules.get(name[:-2])).get("__all__", ())
            yield from (name[:-1] + member for member in members)
        yield name


@functools.lru_cache(4096)
def _imports_of(source: Source, package: str | None) -> list[str]:
    tree = ast.parse(source.text)
    for node in tree.body:
        if isinstance(node, ast.If) and ast.unparse(node.test) in _NEVER_TRUE:
            # The compiler then drops the block.
            node.test = ast.copy_location(ast.Constant(value=False), node.test)
    return find_imports(compile(tree, source.file, "exec", dont_inherit=True), package)


def _read(spec: ModuleSpec) -> Source:
    """Return a module's source. The file is read only once for each import, because it may be edited later."""
    if spec.origin is None:
        return Source(f"{spec.name}/__init__.py", "")
    module = sys.modules[spec.name]
    is_loaded = type(module) is ModuleType  # any attribute access would load a lazy module
    is_patchable = is_loaded and "IPython.extensions.autoreload" in sys.modules
    codes = [each.__code__ for each in functions_in(module)] if is_patchable else []
    known = _imported.get(spec.name)
    if known is not None and known.spec is spec and known.codes == codes:
        return known.source
    source = Source(spec.origin, decode_source(Path(spec.origin).read_bytes()))
    # Other loaders, such as pytest's, rewrite the code. Autoreload compiles a function alone, which can change it too.
    is_patched = known is not None and known.spec is spec
    if is_loaded and type(spec.loader) is SourceFileLoader and not is_patched and is_edited(module, *source):
        raise ConfigError(
            f"the module {spec.name} was edited after this program imported it, so workers would run different code: "
            f"call importlib.reload({spec.name}), or restart the program"
        )
    _imported[spec.name] = _Imported(spec, codes, source)
    return source


def is_edited(module: ModuleType, file: str, text: str) -> bool:
    """Whether the source defines a function of a module differently from the imported version."""
    try:
        compiled = compile(text, file, "exec", dont_inherit=True)
    except SyntaxError:
        return True
    defined: dict[str, list[object]] = {}
    for code in walk_code(compiled):
        defined.setdefault(code.co_qualname, []).append(outline_code(code, _show_constant))
    # Ignore a function that is missing from the source, because it may be left over from before a reload. If
    # a task uses it, the worker reports it as missing.
    imported = [function.__code__ for function in defined_in(module)]
    both = [code for code in imported if code.co_filename == file and code.co_qualname in defined]
    return any(outline_code(code, _show_constant) not in defined[code.co_qualname] for code in both)


def _show_constant(value: object) -> object:
    """Return a constant as text, in which 1 differs from 1.0, and NaN equals itself."""
    return frozenset(map(repr, value)) if isinstance(value, frozenset) else repr(value)
