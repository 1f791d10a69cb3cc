"""Makes copies of a shared object's values read-only, because a change to such a copy would be lost.

A read-only value is an instance of a subclass of its plain class. It prints, compares and pickles as a plain value.
"""

from __future__ import annotations

import copy
import functools
import sys
from abc import ABCMeta
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import Callable, Iterable
from enum import Enum
from types import CodeType, SimpleNamespace
from typing import Any, Final, Generic, NoReturn

from coterie._base.inspection.origins import is_user_code
from coterie._cluster.recipes.pickling.shapes import model_fields, slots_of

_CONTAINERS: Final = (list, dict, set, deque, bytearray)
# The instances of these classes cannot be given another class, so they are built anew.
_BUILT_IN: Final = frozenset({*_CONTAINERS, OrderedDict, defaultdict, SimpleNamespace})
_PLAIN_MODULES: Final = ("abc", "collections", "collections.abc", "typing")
_CHANGES: Final = """
    __delitem__ __setitem__ add append appendleft clear difference_update discard extend extendleft insert
    intersection_update move_to_end pop popitem popleft remove resize reverse rotate setdefault sort subtract
    symmetric_difference_update update
"""
_CONVERSIONS: Final = ("__hash__", "__repr__", "__str__")
_IN_PLACE: Final = "add sub mul truediv floordiv mod pow matmul and or xor lshift rshift"


def is_read_only(value: Any) -> bool:
    """Return whether a value is an instance of a `read_only_class`, or an array that cannot be written."""
    if _is_array(type(value)):
        return not value.flags.writeable
    return hasattr(type(value), "_coterie_read_only")


def _is_array(kind: type) -> bool:
    return kind.__name__ == "ndarray" and kind.__module__ == "numpy"


def read_only_copy(value: object) -> Any:
    """Return a deep copy whose containers, and instances of the program's classes, refuse changes."""
    memo: dict[int, Any] = {}
    duplicate = copy.deepcopy(value, memo)
    # `deepcopy` returns some objects as they are, such as singletons. Those must keep their class.
    return _sealed(duplicate, {id(each) for each in memo.values()}, {})


def _sealed(value: Any, copies: set[int], done: dict[int, object]) -> Any:
    """Return a value as a read-only one. This uses up the value, which must be among the ids in `copies`."""
    if id(value) not in copies or id(value) in done:
        return done.get(id(value), value)
    kind: Any = type(value)
    seal = functools.partial(_sealed, copies=copies, done=done)
    if kind is tuple or (isinstance(value, tuple) and hasattr(kind, "_fields")):
        return tuple.__new__(kind, map(seal, value))
    if not _is_guarded(kind):
        return value
    if _is_array(kind):
        value.flags.writeable = False
        return value
    result: Any = kind.__new__(read_only_class(kind)) if kind in _BUILT_IN else value
    done[id(value)] = result
    _fill(result, value, seal)
    for name, part in _attributes(value).items():
        if name in getattr(value, "__dict__", ()):
            vars(result)[name] = seal(part)
        else:
            object.__setattr__(result, name, seal(part))
    if result is value and _can_subclass(kind):
        object.__setattr__(result, "__class__", read_only_class(kind))
    return result


def _fill(result: Any, value: Any, seal: Callable[[object], object]) -> None:
    """Give `result` the elements of `value`, which may be the same container."""
    if isinstance(value, dict):
        mapping: Any = OrderedDict if isinstance(value, OrderedDict) else dict
        for key, part in list(mapping.items(value)):
            mapping.__setitem__(result, key, seal(part))
        if isinstance(value, defaultdict):
            object.__setattr__(result, "default_factory", value.default_factory)
    elif isinstance(value, deque):
        deque.__init__(result, [*map(seal, deque.__iter__(value))], value.maxlen)
    elif isinstance(value, list):
        list.__init__(result, [*map(seal, list.__iter__(value))])
    elif result is not value and isinstance(value, set | bytearray):
        type(value).__init__(result, value)


def _attributes(value: object) -> dict[str, object]:
    slots = {name: getattr(value, name) for name in slots_of(value.__class__) if hasattr(value, name)}
    return {name: part for name, part in (getattr(value, "__dict__", {}) | slots).items() if name[:2] != "__"}


def parts_of(root: object) -> tuple[list[Any], Counter[int]]:
    """Return the tuples, containers and guarded instances within `root`, and how often each is referred to there."""
    parts: list[Any] = [root]
    references = Counter[int]()
    for part in parts:  # this loop also visits the parts that it appends
        inner: list[Any] = [] if type(part) in (dict, list, tuple) else [*_attributes(part).values()]
        if isinstance(part, dict):
            inner += dict.values(part)
        elif isinstance(part, (list, tuple, deque)):
            inner += part
        kinds = {*filter(_is_part, {*map(type, inner)})}
        for each in inner if kinds else ():
            if type(each) in kinds:
                references[id(each)] += 1
                if references[id(each)] == 1:
                    parts.append(each)
    return parts[1:], references


def _is_part(kind: type) -> bool:
    return _is_guarded(kind) or issubclass(kind, tuple)


def is_aliased(result: tuple[object, ...], arguments: Iterable[int]) -> bool:
    """Return whether a mutable part of a call's result has references other than the result and the arguments' ids."""
    # Searching the object's state instead would take time in proportion to its size. The empty list shows how many
    # references the counting itself adds.
    parts, references = parts_of(root := [[], result])
    references.update(arguments)
    excess = [sys.getrefcount(part) - references[id(part)] for part in parts]
    del root
    aliased = [part for part, count in zip(parts[2:], excess[2:], strict=True) if count > excess[0]]
    if not all(isinstance(part, tuple) for part in aliased):
        return True
    return bool(aliased) and not all(isinstance(part, tuple) for part in parts_of(aliased)[0])


@functools.cache
def _is_guarded(kind: type) -> bool:
    """Return whether a class holds plain data. Other classes of libraries may change themselves when they are read."""
    if issubclass(kind, (*_CONTAINERS, SimpleNamespace)) or _is_array(kind):
        return True
    if issubclass(kind, (type, Enum, BaseException, tuple, frozenset, str, bytes, int, float)):
        return False
    bases = kind.__mro__[:-1]
    is_own = all(is_user_code(base) or base.__module__ in _PLAIN_MODULES for base in bases)
    return _is_record(kind) or (is_own and bool(bases))


def _is_record(kind: type) -> bool:
    return hasattr(kind, "__dataclass_fields__") or bool(model_fields(kind))


@functools.cache
def _can_subclass(kind: type) -> bool:
    """Return whether a subclass has no side effect, as it would have in a registry or an ORM."""
    hooks = [
        base for base in kind.__mro__ if {"__init_subclass__", "__pydantic_init_subclass__"} & {*vars(base)}
    ]
    is_plain = type(kind) in (type, ABCMeta) or type(kind).__module__.startswith("pydantic.")
    return is_plain and all(
        base in (object, Generic) or base.__module__.startswith("pydantic.") for base in hooks
    )


@functools.cache
def read_only_class(kind: Any) -> Any:
    """Return the subclass of `kind` that refuses changes. Calling it, as in ``type(x)(...)``, makes a plain value."""
    members: dict[str, object] = {
        "__slots__": (),
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__class__": property(lambda _: kind),
        "__copy__": _plain,
        "__reduce_ex__": _reduce,
        "__setattr__": _fill_cache,
        "__delattr__": _refuse,
    }
    # In ``shared[key] += [x]``, the operator's result is stored, so it may work on a copy.
    names = [f"__i{name}__" for name in _IN_PLACE.split()]
    if kind not in _BUILT_IN:
        members["__new__"] = lambda _, *args, **named: kind.__new__(kind, *args, **named)
    if issubclass(kind, _CONTAINERS):
        standard = next(base for base in kind.__mro__ if base in _BUILT_IN or base is Counter)
        members |= {name: _refuse for name in _CHANGES.split() if hasattr(standard, name)}
        if getattr(kind, "copy", None) is standard.copy:
            members["copy"] = _plain
    elif kind.__eq__ is not object.__eq__ and not _is_record(kind):
        names.append("__eq__")  # it may compare ``type(self)``
        members["__hash__"] = kind.__hash__
    if getattr(kind, "copy", None) is UserDict.copy:  # it sets an attribute of the original
        members["copy"] = _plain
    if kind in (set, SimpleNamespace):  # their subclasses print differently
        members["__repr__"] = _on_copies(repr)
    if issubclass(kind, defaultdict):
        members["__missing__"] = _default
    members |= {name: _on_copies(getattr(kind, name)) for name in names if hasattr(kind, name)}
    calls = {"__call__": lambda _, *args, **named: kind(*args, **named), "_coterie_read_only": True}
    if kind in _BUILT_IN:  # serializers such as PyYAML choose a format by ``type(value).__mro__[0]``
        calls["__mro__"] = property(lambda _: kind.__mro__)
    return type("ReadOnly", (type(kind),), calls)(kind.__name__, (kind,), members)


def _refuse(value: object, *_args: object, **_named: object) -> NoReturn:
    raise TypeError(
        f"this {type(value).__name__} comes from a shared object and is read-only, because a change to it would not be "
        "stored: make a copy with copy.copy(value), change it, and store it; or change it in a method of the shared object. "
        "A method that only sets an attribute as a cache can be marked with @reads"
    )


def _fill_cache(value: object, name: str, part: object) -> None:
    """Set an attribute if the caller is a method that only reads, and so may fill a cache. Refuse other callers."""
    kind = value.__class__
    caller = sys._getframe(1).f_code  # noqa: SLF001 - documented
    if not any(_is_reader(vars(base).get(caller.co_name), caller) for base in kind.__mro__):
        _refuse(value)
    # An empty container is there to be changed later, and that change would be lost.
    kind.__setattr__(value, name, read_only_copy(part) if type(part) in _BUILT_IN and not part else part)


def _is_reader(member: object, code: CodeType) -> bool:
    """Return whether `code` is that of a property's getter, of a conversion, or of a method marked with `reads`."""
    function = member.fget if isinstance(member, property) else member
    reads = function is not member or hasattr(member, "_coterie_reads") or code.co_name in _CONVERSIONS
    return reads and getattr(function, "__code__", None) is code


def _plain(value: object) -> object:
    return copy.deepcopy(value)


def _on_copies(method: Callable[..., object]) -> Callable[..., object]:
    return lambda *operands: method(*(_plain(each) if is_read_only(each) else each for each in operands))


def _default(mapping: defaultdict[object, object], key: object) -> object:
    if mapping.default_factory is None:
        raise KeyError(key)
    return read_only_copy(mapping.default_factory())


def _reduce(value: Any, protocol: int) -> object:
    kind = value.__class__
    # The reduce functions of protocols 0 and 1 refuse built-in classes. The result of protocol 2 suits them, too.
    function, args, *rest = kind.__reduce_ex__(value, max(protocol, 2))
    function, *args = (kind if each is type(value) else each for each in (function, *args))
    return function, tuple(args), *rest
