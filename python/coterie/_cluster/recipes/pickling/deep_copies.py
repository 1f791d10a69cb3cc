"""Deep copies of the values of shared objects."""

from __future__ import annotations

import copy
import copyreg
import functools
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Container
from datetime import date, datetime, time, timedelta
from typing import Any, Final, TypeVar, cast

from coterie._base.inspection.objects import list_slots
from coterie._cluster.recipes.pickling.read_only import (
    BUILT_IN,
    can_subclass,
    guard_model,
    holds_plain_data,
    is_array,
    keeps_class,
    native_base,
    read_only_class,
    readers_of,
)

_T = TypeVar("_T")

#: Immutable types, whose values need no copy.
IMMUTABLE: Final = frozenset({bool, bytes, complex, float, int, str, type(None)})
_COPY_HOOKS: Final = (
    "__deepcopy__ __reduce_ex__ __reduce__ __getstate__ __setstate__ __getnewargs__ __getnewargs_ex__ __new__"
)
# The hooks that these packages define copy all attributes and elements, and do nothing else.
_ORDINARY_PACKAGES: Final = ("attr", "dataclasses", "pydantic")


def copier_of(value: _T, *, read_only: bool = False) -> Callable[[], _T] | None:
    """Return a fast function that returns copies of plain data as it is now; None for other values."""
    try:
        return _copier(value, set(), read_only) or (lambda: value)
    except (TypeError, RecursionError):
        return None


def _copier(value: Any, seen: set[int], read_only: bool) -> Callable[[], Any] | None:
    """Return a copier for nested built-in containers; None if they are immutable. Raise `TypeError` for others."""
    if (kind := type(value)) not in (dict, list, set, tuple, frozenset) or id(value) in seen:
        raise TypeError
    if kind not in (tuple, frozenset):
        seen.add(id(value))
    if kind in (list, set) and IMMUTABLE.issuperset(map(type, value)):  # a fast path
        return _shallow_copier(value, read_only)
    for key in value if kind is dict else ():
        if type(key) not in IMMUTABLE:
            _copier(key, seen, read_only)
    inner = [
        (key, copier)
        for key, part in (value.items() if kind is dict else enumerate(value))
        if type(part) not in IMMUTABLE and (copier := _copier(part, seen, read_only))
    ]
    if kind in (tuple, frozenset) and not inner:
        return None
    shallow = list(value).copy if kind is tuple else _shallow_copier(value, read_only)
    assign: Any = dict.__setitem__ if kind is dict else list.__setitem__

    def deep() -> Any:
        result = shallow()
        for key, copier in inner:
            assign(result, key, copier())
        return result

    return (lambda: tuple(deep())) if kind is tuple else deep if inner else shallow


def _shallow_copier(value: Any, read_only: bool) -> Callable[[], Any]:
    if read_only:  # calling the class itself would make a plain value
        kind: type = type(value)
        return functools.partial(type.__call__, read_only_class(kind, guarded_copy), value.copy())
    return value.copy().copy  # type: ignore[no-any-return]


def copy_of(value: _T) -> _T:
    """Return a deep copy."""
    copier = copier_of(value)
    return copy.deepcopy(value) if copier is None else copier()


def guarded_copy(value: _T, held: Container[int] | None = None) -> _T:
    """Return a deep copy. The parts whose ids are in `held`, and all within them, are read-only; with None, all are."""
    walk = _Walk(held or ())
    try:
        result: _T = walk.part(value, held is None)
        # An object of a library may refer to a part that the walk has copied, too.
        if not walk.memo or walk.done.keys().isdisjoint(walk.memo):
            return result
    except _CustomCopyError:
        pass
    duplicate = copy.deepcopy(value, memo := dict[int, Any]())
    walk = _Walk({id(each) for original, each in memo.items() if original in held} if held else ())
    walk.copies = {*map(id, memo.values())}
    return cast("_T", walk.part(duplicate, held is None))


def is_opaque(kind: type) -> bool:
    """Return whether the instances of a class are copied as a whole, and never made read-only."""
    return _step_for(kind) in (_Walk.same, _Walk.other)


class _CustomCopyError(Exception):
    """A class has its own way to be copied, which only `deepcopy` follows."""


class _Walk:
    """Copies a value and makes it read-only in one pass, which takes less time than `deepcopy` alone.

    If `copies` is set, the value is already a copy, and the walk uses it up.
    """

    __slots__ = ("copies", "done", "held", "memo")

    def __init__(self, held: Container[int]) -> None:
        self.held = held
        #: The ids of the objects that `deepcopy` has made. It returns others as they are, such as singletons.
        self.copies: set[int] | None = None
        self.done: dict[int, Any] = {}
        self.memo: dict[int, Any] = {}

    def part(self, value: Any, is_held: bool) -> Any:
        key = id(value)
        if key in self.done:
            return self.done[key]
        if self.copies is not None and key not in self.copies:
            return value
        kind: type = type(value)
        return _step_for(kind)(self, value, is_held or key in self.held)

    def same(self, value: Any, _is_held: bool) -> Any:
        return value

    def other(self, value: Any, _is_held: object = False) -> Any:
        return copy.deepcopy(value, self.memo) if self.copies is None else value

    def key(self, value: Any, is_held: bool) -> Any:
        # A key that is hashed by its contents must not change anyway.
        hash_of: object = type(value).__hash__
        return self.part(value, is_held) if hash_of is object.__hash__ else self.other(value)

    def array(self, value: Any, is_held: bool) -> Any:
        result = self.other(value)
        if is_held:
            result.flags.writeable = False
        return result

    def tuple_(self, value: Any, is_held: bool) -> Any:
        if type(value) is tuple and IMMUTABLE.issuperset(map(type, value)):
            return value
        parts = [each if type(each) in IMMUTABLE else self.part(each, is_held) for each in value]
        return self.done.setdefault(id(value), tuple.__new__(type(value), parts))

    def fill_list(self, result: Any, value: Any, is_held: bool) -> None:
        parts = [
            each if type(each) in IMMUTABLE else self.part(each, is_held) for each in list.__iter__(value)
        ]
        list.__init__(result, parts)

    def fill_deque(self, result: Any, value: Any, is_held: bool) -> None:
        self.fill_list(parts := list[object](), [*deque.__iter__(value)], is_held)
        deque.__init__(result, parts, value.maxlen)

    def fill_set(self, result: Any, value: Any, is_held: bool) -> None:
        parts = [each if type(each) in IMMUTABLE else self.key(each, is_held) for each in set.__iter__(value)]
        set.__init__(result, parts)

    def fill_dict(self, result: Any, value: Any, is_held: bool) -> None:
        mapping: Any = OrderedDict if isinstance(value, OrderedDict) else dict
        parts = {
            key if type(key) in IMMUTABLE else self.key(key, is_held): (
                each if type(each) in IMMUTABLE else self.part(each, is_held)
            )
            for key, each in mapping.items(value)
        }
        if mapping is dict:
            dict.update(result, parts)
        else:
            for key, each in parts.items():
                mapping.__setitem__(result, key, each)
        if isinstance(value, defaultdict):
            object.__setattr__(result, "default_factory", self.other(value.default_factory))

    def fill_bytes(self, result: Any, value: Any, _is_held: bool) -> None:
        bytearray.__init__(result, bytes(value))


_FILLS: Final[dict[type, Callable[[_Walk, Any, Any, bool], None]]] = {
    list: _Walk.fill_list,
    deque: _Walk.fill_deque,
    set: _Walk.fill_set,
    dict: _Walk.fill_dict,
    bytearray: _Walk.fill_bytes,
}
_Step = Callable[[_Walk, Any, bool], Any]


@functools.cache
def _step_for(kind: Any) -> _Step:
    """Return the function that copies the instances of a class in a walk."""
    if kind in (date, datetime, time, timedelta, object):  # a bare object is a sentinel
        return _Walk.same
    if is_array(kind):
        return _Walk.array
    if kind is tuple or (issubclass(kind, tuple) and hasattr(kind, "_fields") and not kind.__dictoffset__):
        return _Walk.tuple_
    if kind in (list, dict, set):
        return _container_step(kind)
    if hasattr(kind, "_coterie_read_only") or holds_plain_data(kind):
        return _InstanceStep(kind).copy
    return _Walk.other


def _container_step(kind: Any) -> _Step:
    fill, new, read_only = _FILLS[kind], kind.__new__, read_only_class(kind, guarded_copy)

    def step(walk: _Walk, value: Any, is_held: bool) -> Any:
        result = walk.done[id(value)] = (
            new(read_only) if is_held else kind() if walk.copies is None else value
        )
        fill(walk, result, value, is_held)
        return result

    return step


class _InstanceStep:
    """Copies the instances of a class, with their elements and attributes."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._new = native_base(kind).__new__
        self._fill = next((fill for container, fill in _FILLS.items() if issubclass(kind, container)), None)
        self._slots = [*list_slots(kind).items()]
        self._is_ordinary = _is_copied_ordinarily(kind)
        self._is_built_in = kind in BUILT_IN
        self._is_model = keeps_class(kind)
        has_subclass = not self._is_model and can_subclass(kind) and not hasattr(kind, "_coterie_read_only")
        self._subclass = read_only_class(kind, guarded_copy) if has_subclass else None
        # Only a subclass can unlock an instance while it fills a cache, so private attributes stay plain without one.
        self._guards_private = has_subclass or not readers_of(kind)

    def copy(self, walk: _Walk, value: Any, is_held: bool) -> Any:
        if self._is_built_in:
            result = self._new(self._subclass if is_held else self._kind)
        elif walk.copies is not None:
            result = value
        elif self._is_ordinary:
            result = self._new(self._kind)
        else:
            raise _CustomCopyError
        walk.done[id(value)] = result
        if self._fill:
            self._fill(walk, result, value, is_held)
        self._copy_attributes(walk, result, value, is_held)
        if is_held and self._subclass and not self._is_built_in:
            object.__setattr__(result, "__class__", self._subclass)
        return result

    def _copy_attributes(self, walk: _Walk, result: Any, value: Any, is_held: bool) -> None:
        for name, slot in self._slots:
            try:
                each = slot.__get__(value)
            except AttributeError:  # the slot is empty
                continue
            slot.__set__(result, each if type(each) in IMMUTABLE else self._part(walk, name, each, is_held))
        if self._kind.__dictoffset__:
            attributes = {
                name: each if type(each) in IMMUTABLE else self._part(walk, name, each, is_held)
                for name, each in value.__dict__.items()
            }
            if self._is_model and is_held:
                guard_model(result, attributes)
            else:
                result.__dict__.update(attributes)

    def _part(self, walk: _Walk, name: str, value: Any, is_held: bool) -> object:
        if name == "__pydantic_fields_set__":
            return {*value}
        is_public = name[:1] != "_" or name == "__pydantic_extra__"
        if is_public or (self._guards_private and (name[:2] != "__" or name == "__pydantic_private__")):
            return walk.part(value, is_held)
        return walk.other(value)


def _is_copied_ordinarily(kind: type) -> bool:
    """Return whether a copy of an instance is a new instance with copies of the same attributes and elements."""
    if kind in copyreg.dispatch_table or hasattr(kind, "_coterie_read_only"):
        return False
    bases = [base for base in kind.__mro__ if base not in (*BUILT_IN, Counter, object)]
    hooks = [vars(base)[name] for base in bases for name in _COPY_HOOKS.split() if name in vars(base)]
    return all(str(getattr(hook, "__module__", "")).partition(".")[0] in _ORDINARY_PACKAGES for hook in hooks)
