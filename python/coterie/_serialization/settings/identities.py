"""Keeps the identity of the constants that named settings hold, as `PAID` in ``ENABLED = {PAID}``.

A *constant* is an object that a path of names leads to from one of the program's modules. A pickle refers to it by its
address. Before a worker applies the settings, it finds its own object at that path, and gives it the program's contents.
"""

from __future__ import annotations

import contextlib
import enum
import io
import itertools
import math
import pickle
import sys
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextvars import ContextVar
from importlib import import_module
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from coterie._base.inspection.objects import read_namespace, stored_attributes
from coterie._base.inspection.origins import is_user_code
from coterie._serialization import by_value
from coterie._serialization.fingerprints import ATOMS
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import Call
from coterie._serialization.settings.descriptions import (
    DEFINITIONS,
    Cache,
    Describer,
    Description,
    Scope,
    name_kind,
    read_parts,
    refuse_object,
)
from coterie._serialization.settings.merging import (
    MISSING,
    Merge,
    ObjectPairs,
    Path,
    is_refillable,
    refill_object,
)
from coterie.exceptions import ConfigError

# How far below a module's globals, and among how many items of a container, constants are looked for.
_DEPTH_MAX = 6
_LENGTH_MAX = 100_000
# In a longer container, built-in data counts as rows of a table, and not as constants.
_ROWS_MIN = 1000
# Objects that are nested more deeply are filled later, so that a long chain does not exhaust the stack.
_NESTING_MAX = 16
_CONTAINERS = frozenset({dict, frozenset, list, set, tuple})
# In a worker: its objects for the program's addresses.
_restored: ContextVar[Mapping[int, object]] = ContextVar("restored")


class Identities(NamedTuple):
    """What a worker needs to find its own objects for those that the settings hold."""

    modules: dict[str, Description]
    #: The addresses of the objects that other names than the settings lead to, if a setting has their class.
    addresses: dict[Path, int]
    #: The objects that pickles refer to, those whose pickles refer to others, and all their parts.
    linked: dict[int, Description]
    #: The pickles that refer to others, each with their addresses.
    pickles: dict[int, tuple[bytes, list[int]]]
    #: Filled in a worker: its objects for `linked`.
    restored: dict[int, object]


class LinkingDescriber(Describer):
    """Describes named settings completely. Its pickles refer to `constants`, which `find_constants` returns."""

    def __init__(
        self, scope: Scope, main: WorkerNamespace, cache: Cache | None, constants: Mapping[int, object]
    ) -> None:
        super().__init__(scope, main, cache)
        self.room = math.inf
        self._namespace = main
        self._constants = constants
        self.pickles: dict[int, tuple[bytes, list[int]]] = {}

    def describe_linked(self, value: object) -> Iterator[Description]:
        """Yield the description of an object, and those of all that it holds, or that their pickles refer to."""
        pending = [self.describe(value)]
        visited = set()
        while pending:
            each = pending.pop()
            if each.address not in visited:
                if each.address:
                    visited.add(each.address)
                    # A part that refers back to its owner has only the address.
                    each = self._seen.get(each.address, (None, each))[1]
                yield each
                pending += (each.parts or {}).values()
                _, addresses = self.pickles.get(each.address, (b"", []))
                pending += (self.describe(self._constants[address]) for address in addresses)

    def collect_linked(self) -> dict[int, Description]:
        """Return `Identities.linked`. The parts have only their addresses, because a chain may be too long to nest."""
        pending = [*self.pickles, *(each for _, addresses in self.pickles.values() for each in addresses)]
        linked = {}
        while pending:
            if (address := pending.pop()) not in linked:
                _, whole = self._seen.get(address) or self.cache.constants[address]
                parts = {
                    key: Description(each.kind, each.address, None, None) if each.address else each
                    for key, each in (whole.parts or {}).items()
                }
                linked[address] = whole._replace(parts=parts or whole.parts)
                pending += (each.address for each in parts.values() if each.address)
        return linked

    def _dump(self, value: object) -> bytes | None:
        if id(value) not in self._seen or isinstance(value, type):
            return super()._dump(value)
        try:
            pickled, addresses = _dump_linked(value, self._namespace, self._constants)
        except Exception:  # noqa: BLE001 - whatever a user's class raises
            return None
        if not addresses:
            return pickled
        self.pickles[id(value)] = pickled, addresses
        return pickle.dumps(Call(_find_restored, id(value)))


def _dump_linked(value: object, main: WorkerNamespace, constants: Container[int]) -> tuple[bytes, list[int]]:
    """Return a pickle, and the addresses of the constants that it refers to by their positions."""
    positions: dict[int, int] = {}

    class Pickler(by_value.Pickler):
        def persistent_id(self, thing: object) -> int | None:
            if id(thing) in constants and thing is not value:
                return positions.setdefault(id(thing), len(positions))
            return None

    file = io.BytesIO()
    Pickler(file, main, None, {io.TextIOWrapper: refuse_object}).dump(value)
    return file.getvalue(), [*positions]


def _find_restored(address: int) -> object:
    return _restored.get()[address]


def find_constants(modules: Iterable[str]) -> dict[int, object]:
    """Return the objects that these modules hold, and the sentinels of all others, by address."""
    constants = itertools.chain(_search(modules, lambda *_: False, set()), _find_sentinels())
    return {id(value): value for _, value in constants}


def locate_unnamed(
    named: dict[str, Description], settings: list[Description], modules: Iterable[str]
) -> dict[Path, int]:
    """Return the addresses of the objects that other names lead to, if one of `settings` has their class.

    A setting may be one of them, as after ``PLAN = FREE``. A worker must not overwrite `FREE` when `PLAN` changes.
    """
    kinds = {each.kind for each in settings}
    held = {each.address for each in settings}

    def is_named(module: str, name: object) -> bool:
        return module in named and name in (named[module].parts or {})

    objects = _search(
        modules, is_named, {each.address for module in named.values() for each in module.walk()}
    )
    addresses = {path: id(value) for path, value in objects if name_kind(value) in kinds}
    sentinels = {
        path: id(each) for path, each in _find_sentinels() if id(each) in held and not is_named(*path)
    }
    return addresses | sentinels


def _search(
    modules: Iterable[str], is_skipped: Callable[[str, object], bool], visited: set[int]
) -> Iterator[tuple[Path, object]]:
    """Yield the objects of modules with their paths, shortest first. Those in `visited` are not looked into."""
    pending = deque[tuple[Path, object]](((name,), sys.modules.get(name)) for name in modules)
    while pending:
        path, owner = pending.popleft()
        for key, value in _read_members(owner).items():
            kind = type(value)
            is_unique = kind in ATOMS or issubclass(kind, (ModuleType, enum.Enum))
            if is_unique or (kind is tuple and not value) or (len(path) == 1 and is_skipped(path[0], key)):
                continue
            if not issubclass(kind, DEFINITIONS):
                yield (*path, key), value
            if len(path) < _DEPTH_MAX and id(value) not in visited:
                visited.add(id(value))
                pending.append(((*path, key), value))


def _find_sentinels() -> Iterator[tuple[Path, object]]:
    """Yield the globals of all modules that have nothing but their identity, such as `dataclasses.MISSING`."""
    kinds: dict[int, bool] = {}
    for name, module in sys.modules.copy().items():
        for key, value in () if "main__" in name else read_namespace(module).copy().items():
            kind: Any = type(value)
            if id(kind) not in kinds:
                is_plain = kind.__eq__ is object.__eq__ and kind.__reduce__ is object.__reduce__
                kinds[id(kind)] = is_plain and (kind is object or kind.__module__ != "builtins")
            if kinds[id(kind)] and not (callable(value) or key[:2] == "__" or stored_attributes(value)):
                yield (name, key), value


def _read_members(owner: Any) -> dict[Any, Any]:
    """Return what a module, a container or one of the program's objects holds. This runs none of their code."""
    kind = type(owner)
    if issubclass(kind, (dict, list, tuple)):
        members = dict(itertools.islice(_read_items(owner), _LENGTH_MAX))
        if len(members) < _ROWS_MIN:
            return members
        return {key: each for key, each in members.items() if type(each) not in _CONTAINERS}
    if kind is FunctionType:
        defaults: dict[Any, Any] = dict(enumerate(owner.__defaults__ or ()))
        return read_parts(owner) | defaults | (owner.__kwdefaults__ or {})
    is_searched = kind in (ModuleType, SimpleNamespace) or is_user_code(
        owner if issubclass(kind, type) else kind
    )
    return read_parts(owner) if is_searched else {}


def _read_items(container: Any) -> Iterator[tuple[Any, Any]]:
    if not isinstance(container, dict):
        yield from enumerate((list if isinstance(container, list) else tuple).__iter__(container))
        return
    for position, (key, value) in enumerate(list(itertools.islice(dict.items(container), _LENGTH_MAX))):
        if type(key) in ATOMS:
            yield key, value
        else:  # another process has another key
            yield from (((position, "key"), key), ((position, "value"), value))


def pair_unnamed(identities: Identities | None, object_pairs: ObjectPairs) -> None:
    """Pair the program's constants with those of this process, and give the linked ones the program's contents."""
    if identities is None:
        return
    modules, addresses, linked, _, restored = identities
    settings = {each.address: each for root in modules.values() for each in root.walk()}
    settings |= linked
    _import_owners(identities, settings)
    for address, own in restored.items():
        object_pairs.pair(address, own)
    _pair_by_path(addresses, settings, object_pairs)
    _restored.set(restored)
    if restored or not linked:
        return
    imported = [(each, sys.modules[name]) for name, each in modules.items() if name in sys.modules]
    for wanted, module in imported:
        object_pairs.pair_unchanged(wanted, module)
    _pair_by_position(imported, linked, object_pairs)
    restored.update(_LinkedMerge(identities, object_pairs).restore())


def _import_owners(identities: Identities, settings: Mapping[int, Description]) -> None:
    """Import the module of each constant that none of this process's modules has yet."""
    # The script may have assigned its names under the guard.
    paths = {
        path: each
        for path, each in identities.addresses.items()
        if each in settings and path[0] != "__main__"
    }
    present = {address for path, address in paths.items() if path[0] in sys.modules}
    data = {name_kind(kind()) for kind in _CONTAINERS}
    missing = [*identities.modules] if identities.linked else []
    for (module, *_), address in paths.items():
        if address not in present and settings[address].kind not in data:
            present.add(address)
            missing.append(module)
    for module in missing:
        with contextlib.suppress(ImportError):  # then no code of this process has the constant
            import_module(module)


def _pair_by_path(
    addresses: Mapping[Path, int], settings: Mapping[int, Description], object_pairs: ObjectPairs
) -> None:
    """Pair each address with the object in its place. Several compete if the program has rebound one of the names."""
    owns: dict[int, object] = {}
    claims: dict[tuple[int, int], Path] = {}
    for path, own in _follow_paths(addresses):
        owns[id(own)] = own
        claims.setdefault((addresses[path], id(own)), path)

    def is_equal(address: int, own: int) -> bool:
        return address in settings and settings[address].equals(object_pairs.describer.describe(owns[own]))

    # An object that has one claim stands for it, unless a rival has the program's contents and this one has not.
    while claims := {
        (address, own): path
        for (address, own), path in claims.items()
        if address not in object_pairs.objects and own not in object_pairs.taken
    }:
        counts = Counter(own for _, own in claims)
        equal = [claim for claim in claims if is_equal(*claim)]
        single = [claim for claim in claims if counts[claim[1]] == 1]
        chosen = [claim for claim in equal if counts[claim[1]] == 1] or equal[:1] or single
        if not chosen:
            break
        rivals: dict[int, Path] = {}
        for address, own in chosen:
            if address not in object_pairs.objects:
                object_pairs.pair(address, owns[own])
                rivals[address] = claims[address, own]
            elif address in settings and type(owns[own]).__eq__ is object.__eq__:
                first, second = (".".join(map(str, each)) for each in (rivals[address], claims[address, own]))
                raise ConfigError(
                    f"a setting holds the object that is both {first} and {second}, but a worker has two: "
                    "add the global that the program has assigned to settings=[…]"
                )
    object_pairs.taken.update(owns)


def _follow_paths(paths: Iterable[Path]) -> Iterator[tuple[Path, object]]:
    """Yield each path that leads to an object with an identity in this process, with that object."""
    members: dict[int, dict[Any, Any]] = {}
    for path in paths:
        value: object = sys.modules.get(path[0])
        for key in path[1:]:
            if id(value) not in members:
                members[id(value)] = _read_members(value)
            value = members[id(value)].get(key)
        if type(value) not in ATOMS:
            yield path, value


def _pair_by_position(
    modules: Iterable[tuple[Description, object]],
    linked: Mapping[int, Description],
    object_pairs: ObjectPairs,
) -> None:
    """Pair the linked objects that have changed with the free ones in their places, which then change in place."""
    pending = deque(modules)
    visited = set()
    while pending:
        wanted, own = pending.popleft()
        if wanted.address in visited or wanted.kind != name_kind(own):
            continue
        visited.add(wanted.address)
        if (
            wanted.address in linked
            and wanted.address not in object_pairs.objects
            and object_pairs.is_free(own)
        ):
            object_pairs.pair(wanted.address, own)
        if wanted.parts:
            present = read_parts(own)
            pending += ((part, present.get(key)) for key, part in wanted.parts.items() if part.address)


class _LinkedMerge(Merge):
    """Restores the linked objects. Each is complete before a pickle refers to it, unless they form a cycle."""

    def __init__(self, identities: Identities, object_pairs: ObjectPairs) -> None:
        super().__init__(object_pairs)
        self._identities = identities
        self._loading: list[int] = []
        self._unfilled: list[tuple[Description, object]] = []

    def restore(self) -> dict[int, object]:
        """Make the changes, and return this process's objects."""
        linked = self._identities.linked
        restored = {address: self.add(each, MISSING, None, (each.kind,)) for address, each in linked.items()}
        while self._unfilled:
            wanted, own = self._unfilled.pop()
            self._add_parts(wanted, own, None, (wanted.kind,))
        if self.obstacles:
            raise ConfigError(
                f"a worker cannot load an object of {self.obstacles[0][0]} in the settings: "
                "name only globals that hold data, and let each worker create the others"
            )
        self.commit()
        return restored

    def add(
        self, wanted: Description, own: Any, earlier: Description | None = None, path: Path = ()
    ) -> object:
        if wanted.address in self._loading and wanted.address not in self._merged:
            if wanted.address not in self._object_pairs.objects:
                self.obstacles.append(path)
            return self._object_pairs.objects.get(wanted.address)
        return super().add(self._identities.linked.get(wanted.address, wanted), own, earlier, path)

    def _add_parts(self, wanted: Description, own: Any, earlier: Description | None, path: Path) -> None:
        is_cyclic = any(each.address in self._loading for each in (wanted.parts or {}).values())
        if is_cyclic or len(path) > _NESTING_MAX:
            self._unfilled.append((wanted, own))
        else:
            super()._add_parts(wanted, own, earlier, path)

    def _load(self, wanted: Description, default: object, path: Path) -> Any:
        if wanted.address not in self._identities.pickles:
            return super()._load(wanted, default, path)
        pickled, addresses = self._identities.pickles[wanted.address]
        self._loading.append(wanted.address)
        constants = [self.add(self._identities.linked[each], MISSING, None, path) for each in addresses]
        self._loading.pop()
        while self._edits:  # the constructors in the pickle may read the constants
            self._edits.pop(0)()
        return _load_linked(pickled, constants)

    def _add_whole(self, wanted: Description, own: Any, path: Path, *, may_change: bool) -> object:
        if wanted.address not in self._identities.pickles:
            return super()._add_whole(wanted, own, path, may_change=may_change)
        copy = self._load(wanted, own, path)
        if may_change and is_refillable(own):
            refill_object(own, copy)
            return own
        return own if may_change and _are_same(own, copy, self._object_pairs.taken) else copy


def _load_linked(pickled: bytes, constants: list[object]) -> object:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, position: int) -> object:
            return constants[position]

    return Unpickler(io.BytesIO(pickled)).load()


def _are_same(own: object, copy: object, constants: Container[int]) -> bool:
    """Return whether two objects have equal contents, and hold the very same constants."""
    if type(own) is frozenset:
        return own == copy
    with contextlib.suppress(Exception):  # whatever a user's class raises
        first, second = (_dump_linked(each, WorkerNamespace(), constants) for each in (own, copy))
        return first == second
    return False
