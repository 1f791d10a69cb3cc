"""Copies the objects that the program's modules hold to a worker that has imported the same modules.

The worker fills its own object with the copy if that has the same class, and if the program holds the value under all
of that object's names. So `from config import HOSTS` and `plan is PAID` mean the same in both. Otherwise the copy is new.
"""

from __future__ import annotations

import contextlib
import copy
import copyreg
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Container, Iterable
from importlib import import_module
from types import SimpleNamespace
from typing import Any, NamedTuple

from coterie._base.inspection.objects import list_slots, read_namespace
from coterie._serialization.reducing import UnpickledAsCall
from coterie._serialization.settings.digests import digest_value
from coterie._serialization.settings.places import Place, Places
from coterie._serialization.settings.values import Scope, compares_by_identity, is_immutable
from coterie.exceptions import ConfigError

#: The containers that can be filled.
CONTAINERS = frozenset({dict, list, set, Counter, OrderedDict, defaultdict})


class Reference(NamedTuple):
    """One of the program's objects."""

    address: int
    places: list[Place]
    #: Lets a worker keep an object that has other names too, or is immutable, if it needs no change.
    digest: bytes | None


def is_fillable(value: object) -> bool:
    """Return whether an object can change, and keeps its state in its items or attributes."""
    kind = type(value)
    return kind in CONTAINERS or ((_is_plain(kind) or bool(_find_base(kind))) and not is_immutable(value))


def _find_base(kind: Any) -> Any:
    """Return the dict or list class from which a class inherits its way to be pickled, or None."""
    base = next((each for each in (OrderedDict, dict, list) if issubclass(kind, each)), None)
    if base is None or list_slots(kind) or kind in copyreg.dispatch_table:
        return None
    methods = {"__new__", "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"}
    subclasses = (each for each in kind.__mro__ if each not in base.__mro__)
    return base if all(methods.isdisjoint(vars(each)) for each in subclasses) else None


def _is_plain(kind: Any) -> bool:
    """Return whether pickle creates an empty instance of a class, and then sets its state."""
    methods = ("__new__", "__reduce__", "__reduce_ex__")
    is_default = all(getattr(kind, name) is getattr(object, name) for name in methods)
    return kind is SimpleNamespace or (is_default and kind not in copyreg.dispatch_table)


class Copier:
    """The program's side. `named` has the globals that the worker is going to assign."""

    def __init__(self, modules: Iterable[str], scope: Scope, named: Container[Place] = ()) -> None:
        modules = list(modules)
        self.places = Places(modules, scope)
        #: Stands for the worker's side in a pickle.
        self.counterparts = UnpickledAsCall(Counterparts, modules, scope)
        self._scope = scope
        self._named = named
        self._references: dict[int, Reference] = {}

    def refer(self, thing: object) -> Reference | None:
        """Return the reference to an object, or None if it has no place."""
        if id(thing) not in self._references and (places := self.places.locate(thing)):
            is_shared = any(len(each) == 2 or each[:2] not in self._named for each in places)
            digest = digest_value(thing, self._scope) if is_shared or callable(thing) else None
            self._references[id(thing)] = Reference(id(thing), places, digest)
        return self._references.get(id(thing))

    def reduce(self, thing: Any) -> tuple[Any, ...] | None:
        """Return a reduction that fills the worker's object, or None if `thing` is copied as pickle does."""
        kind = type(thing)
        if not (_is_plain(kind) or is_fillable(thing)) or (reference := self.refer(thing)) is None:
            return None
        arguments = self.counterparts, reference, kind
        # The contents are the reduction's state, so that they may refer back to the object.
        if kind in CONTAINERS:
            return Counterparts.find, arguments, copy.copy(thing), None, None, _fill
        if base := _find_base(kind):
            items = list.copy(thing) if base is list else dict(base.items(thing))
            contents = items, dict(read_namespace(thing))
            return Counterparts.find, arguments, contents, None, None, _fill_subclass
        state = thing.__reduce_ex__(5)[2]
        return Counterparts.find, (*arguments, list(read_namespace(thing))), state


def _fill(own: Any, contents: Any) -> None:
    own.clear()
    (own.extend if type(own) is list else own.update)(contents)
    if type(own) is defaultdict:
        own.default_factory = contents.default_factory


def _fill_subclass(own: Any, contents: tuple[Any, dict[str, object]]) -> None:
    """Fill an object without its own methods, which may convert the items or refuse them."""
    items, attributes = contents
    base = _find_base(type(own))
    base.clear(own)
    read_namespace(own).clear()
    read_namespace(own).update(attributes)
    if base is list:
        list.extend(own, items)
    else:
        for key, each in items.items():
            base.__setitem__(own, key, each)


class Counterparts:
    """The worker's side: its objects that stand for the program's.

    Without `named`, nothing is refused, because a bag's function gets copies with Dask too.
    """

    def __init__(self, modules: Iterable[str], scope: Scope, named: Collection[Place] = ()) -> None:
        self._modules = list(modules)
        self._scope = scope
        self._named = named
        self._found: dict[int, object] = {}
        self._taken: set[int] = set()
        self.places = Places(self._modules, scope)

    def forget_places(self) -> None:
        """Read the places again at their next use, because imports or assignments have changed them."""
        self.places = Places(self._modules, self._scope)

    def is_named(self, place: Place) -> bool:
        """Return whether a place is a named global, or is inside one."""
        return place[:2] in self._named

    def find(self, reference: Reference, kind: Any, attributes: Container[str] | None = None) -> Any:
        """Return the object that is to get the program's contents, which include these attributes."""
        own = self.find_or_create(reference, kind, lambda: self._create(reference, kind))
        if attributes is not None:
            for name in [name for name in read_namespace(own) if name not in attributes]:
                del read_namespace(own)[name]
        return own

    def find_or_create(self, reference: Reference, kind: Any, create: Callable[[], object]) -> object:
        """Return this process's object for one of the program's. Each stands for only one."""
        if reference.address not in self._found:
            own = self._choose(reference, kind)
            own = self._found[reference.address] = create() if own is None else own
            self._taken.add(id(own))
        return self._found[reference.address]

    def _create(self, reference: Reference, kind: Any) -> object:
        if compares_by_identity(kind) and self._named:
            unnamed = [each for each in reference.places if not self.is_named(each)]
            if kind is object or any(type(self.places.follow(each)) is kind for each in unnamed):
                raise _refuse(reference)
        return kind() if kind in CONTAINERS else kind.__new__(kind)

    def _choose(self, reference: Reference, kind: Any) -> object:
        fitting = self._list_fitting(reference, kind)
        if (
            not fitting
            and compares_by_identity(kind)
            and (module := reference.places[0][0]) not in sys.modules
        ):
            # The task may import it later, and would then have two objects.
            with contextlib.suppress(ImportError):
                import_module(module)
            fitting = self._list_fitting(reference, kind)
        # After `PLAN = PAID`, the import's object for `PLAN` fits too, if it has no other name.
        unnamed = [own for own in fitting if not self.is_named(self.places.locate(own)[0])]
        fitting = unnamed or fitting
        if len(fitting) > 1:
            fitting = [own for own in fitting if self._is_equal(reference, own)] or fitting
        if len(fitting) > 1 and unnamed and compares_by_identity(kind) and self._named:
            raise _refuse(reference)
        return fitting[0] if fitting else None

    def _list_fitting(self, reference: Reference, kind: Any) -> list[object]:
        held = {id(own): own for own in map(self.places.follow, reference.places) if type(own) is kind}
        return [own for own in held.values() if id(own) not in self._taken and self._fits(reference, own)]

    def _fits(self, reference: Reference, own: object) -> bool:
        first, *others = self.places.locate(own)
        # The other named globals are assigned in any case.
        lasting = {first, *(each for each in others if not self.is_named(each))}
        if lasting.issubset(reference.places):
            return is_fillable(own) or self._is_equal(reference, own)
        # The program has changed another holder, but still has this object under a name that is not sent.
        is_held = not all(map(self.is_named, lasting.intersection(reference.places)))
        return is_held and self._is_equal(reference, own)

    def _is_equal(self, reference: Reference, own: object) -> bool:
        return reference.digest is not None and reference.digest == digest_value(own, self._scope)


def _refuse(reference: Reference) -> ConfigError:
    names = " and ".join(dict.fromkeys(f"{module}.{name}" for module, name, *_ in reference.places))
    return ConfigError(
        f"the object in {names} equals only itself, and the import does not create one that has the same names"
    )
