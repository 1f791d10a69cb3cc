"""Stored values whose class has changed. Fields and members of enums are matched by their names.

A pickle alone is not enough for that, because it stores the values of a named tuple by position, and does not
distinguish fields from other attributes. So `pickles` stores the shape of each class next to the pickle.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import gc
import inspect
import operator
import pickle
import weakref
import zlib
from collections.abc import Callable, Iterable
from enum import Enum, EnumType, Flag
from typing import Any, ClassVar, Self

from coterie._base.inspection.objects import slots_of

#: A shape describes how a class pickles its instances. Its first item is the format, such as "dict" or
#: "slots", and the rest are the field names. An enum has a checksum of its members instead of field names.
Shape = list[str]
#: The placeholder shape for values that were stored without one.
UNKNOWN: Shape = ["unknown"]


class ShapeError(Exception):
    """A stored value does not fit its class."""


@functools.lru_cache(1024)
def shape_of(kind: type) -> Shape | None:
    """Return the shape of an enum, a named tuple, a dataclass or a pydantic model; None for other classes."""
    if issubclass(kind, Enum):
        members = [
            (name, each.value if isinstance(each.value, int | float | str) else None)
            for name, each in kind.__members__.items()
        ]
        return ["enum", str(zlib.crc32(ascii(members).encode()))]
    if issubclass(kind, tuple):
        return ["tuple", *kind._fields] if hasattr(kind, "_fields") else None
    restorer = getattr(getattr(kind, "__setstate__", None), "__module__", None)
    if restorer == "pydantic.main":
        model: Any = kind
        extra = ["**"] if model.model_config.get("extra") == "allow" else []
        return ["model", *defaults_of(kind), *model.__private_attributes__, *extra]
    if not dataclasses.is_dataclass(kind):
        return None
    # A class with custom pickling gets no shape, because it is responsible for loading its own stored values.
    is_pickled_as_usual = all(
        getattr(kind, name) is getattr(object, name) for name in ("__reduce__", "__reduce_ex__")
    )
    form = None
    if restorer == "dataclasses":  # a frozen dataclass with slots
        form = "list"
    elif restorer is None and kind.__getstate__ is object.__getstate__:
        form = "slots" if slots_of(kind) else "dict"
    return [form, *defaults_of(kind)] if form and is_pickled_as_usual else None


def model_fields(kind: type) -> dict[str, Any]:
    """Return pydantic's field descriptions for a class, or an empty dict if it is not a pydantic class."""
    fields = vars(kind).get("__pydantic_fields__", vars(kind).get("model_fields"))
    return fields if isinstance(fields, dict) and hasattr(kind, "__pydantic_validator__") else {}


def defaults_of(kind: Any) -> dict[str, Callable[[], object] | None]:
    """Return the fields of a class, each with a function that returns its default if it has one."""

    def constant(value: object) -> Callable[[], object] | None:
        return None if value is dataclasses.MISSING else lambda: value

    if issubclass(kind, tuple):
        return {name: constant(kind._field_defaults.get(name, dataclasses.MISSING)) for name in kind._fields}
    defaults = {
        field.name: field.default_factory if callable(field.default_factory) else constant(field.default)
        for field in (dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ())
    }
    return defaults | {
        name: None if field.is_required() else functools.partial(field.get_default, call_default_factory=True)
        for name, field in model_fields(kind).items()
        if name in defaults or not dataclasses.is_dataclass(kind)
    }


def _validated(kind: Any, state: dict[str, object], name: str) -> object:
    """Return the value of one field as a pydantic model validates it, or raise `ShapeError`."""
    try:
        # Validate a copy, because validation also reruns the model-level validators, which could change the
        # other fields a second time.
        (model := kind.__new__(kind)).__setstate__(copy.deepcopy(state))
        kind.__pydantic_validator__.validate_assignment(model, name, vars(model)[name])
    except Exception as error:
        raise ShapeError(f"the new field {name!r} of {kind.__name__} cannot be validated: {error}") from error
    return vars(model)[name]


def reduced_by_name(member: Enum) -> object:
    """Return a reduce value that pickles an enum member by name, and that can be loaded without Coterie's code."""
    kind = type(member)
    if isinstance(member, Flag):
        # Store a combination as its individual flags, even if the combination has a name. A later release may
        # redefine that name to include more flags.
        bits = [each for each in type(member) if each.value.bit_count() == 1 and each in member]
        unnamed = member.value - sum(each.value for each in bits)
        if len(bits) > 1 and not unnamed:
            return functools.reduce, (operator.or_, bits)
        if bits and unnamed > 0 and int in kind.__mro__ and member._name_ not in kind.__members__:
            return functools.reduce, (operator.or_, [*bits, unnamed])
    if kind.__members__.get(member._name_) is member:
        return operator.getitem, (kind, member._name_)
    return NotImplemented


class StandIn:
    """Replaces a stored value that no longer fits its class. It shows a migration the fields, or an enum's `name`."""

    _shape: ClassVar[Shape]
    _note: ClassVar[Callable[[StandIn], None]]

    def __new__(cls, *values: object) -> Self:
        cls._note(value := super().__new__(cls))
        vars(value).update(zip(cls._shape[1:], values, strict=False))
        return value

    def __setstate__(self, state: Any) -> None:
        if self._shape[0] == "model":
            state = state["__dict__"] | (state["__pydantic_extra__"] or {})
        vars(self).update(_by_name(self._shape, state))

    def __class_getitem__(cls, name: str) -> Self:
        vars(member := cls())["name"] = name
        return member

    def __or__(self, flag: Any) -> Self:
        return self.__class_getitem__(f"{vars(self)['name']}|{getattr(flag, 'name', flag)}")

    __ror__ = __or__

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash(tuple(vars(self).values()))

    def __repr__(self) -> str:
        return f"<stored {type(self).__name__}: {vars(self)}>"


def can_hold(kind: type, stored: Shape) -> bool:
    """Return whether a class's instances can hold the stored fields, and leave new fields to a migration."""
    has_dict = kind.__dictoffset__ and not issubclass(kind, tuple)
    if stored[0] in ("enum", "unknown") or (has_dict and kind.__weakrefoffset__):
        return True
    defaults = defaults_of(kind)
    added = defaults.keys() - stored[1:]
    removed = {*stored[1:]} - defaults.keys()
    return all(defaults[name] for name in added) and not (removed and (added or not has_dict))


def _by_name(shape: Shape, state: Any) -> dict[str, object]:
    """Return the pickled state of a dataclass as a dict."""
    if shape[0] == "list":
        return dict(zip(shape[1:], state, strict=True))
    # A tuple state holds two dicts: the ordinary attributes and the slots.
    return dict((state[0] or {}) | state[1] if isinstance(state, tuple) else state)


class Unconverted:
    """The values that do not fit their classes, and that a migration has to convert or to drop."""

    def __init__(self, *, makes_stand_ins: bool = True) -> None:
        self.makes_stand_ins = makes_stand_ins
        self._values: list[tuple[weakref.ref[object], list[str], list[str], str]] = []
        self.stand_ins: dict[type, type] = {}

    def stand_in(self, kind: type, stored: Shape) -> type:
        """Return the stand-in class for the stored values that `kind` can no longer hold."""
        reason = f"migrate has left a stored {kind.__name__} that the class can no longer hold"
        note = staticmethod(lambda value: self.add(value, [], [], reason))
        if kind not in self.stand_ins:
            self.stand_ins[kind] = type(kind.__name__, (StandIn,), {"_shape": stored, "_note": note})
        return self.stand_ins[kind]

    def add(self, value: object, removed: list[str], missing: list[str], reason: str) -> None:
        """Record a value, with the attributes that the migration must remove and those that it must add."""
        self._values.append((weakref.ref(value), removed, missing, reason))

    def check(self) -> None:
        """Raise `ShapeError` if one of the values still exists, and does not fit."""
        if self._reason():
            gc.collect()  # a dropped value may be part of a cycle
        if reason := self._reason():
            raise ShapeError(reason)

    def _reason(self) -> str:
        for reference, removed, missing, reason in self._values:
            if (value := reference()) is not None and (
                isinstance(value, StandIn)
                or vars(value).keys() & removed
                or not all(hasattr(value, name) for name in missing)
            ):
                return reason
        return ""


class ShapeUnpickler(pickle._Unpickler):  # noqa: SLF001 - the version in Python has no public name
    """Adapts values to classes whose shape has changed. It extends the Python unpickler, as the C one has no hooks."""

    stack: list[Any]
    metastack: list[list[object]]
    #: Maps the id of each unpickled dict or set to that container and the keys added to it so far.
    keys: dict[int, tuple[object, set[object]]]
    #: The stored shape of each class whose shape has changed.
    changed: dict[type, Shape]
    #: The class of the shared object itself. If it has new attributes, their values come from the object's factory.
    whole: type
    #: Before a migration, this collects the values that do not fit their classes.
    unconverted: Unconverted | None

    def _reduce(self) -> None:
        function, arguments = self.stack[-2:]
        if function is operator.getitem and isinstance(arguments[0], EnumType):
            kind, name = arguments
            if name not in kind.__members__:
                if self.unconverted is None or not self.unconverted.makes_stand_ins:
                    raise ShapeError(f"{kind.__name__} has no member {name!r}")
                self.stack[-1] = self.unconverted.stand_in(kind, ["enum"]), name
        elif getattr(function, "__reduce__", None) in (set.__reduce__, frozenset.__reduce__):
            self._check_distinct(set(), arguments[0])
        self._usual[pickle.REDUCE[0]](self)

    def _set_item(self) -> None:
        self._check_distinct(self.stack[-3], [self.stack[-2]])
        self._usual[pickle.SETITEM[0]](self)

    def _set_items(self) -> None:
        self._check_distinct(self.metastack[-1][-1], self.stack[::2])
        self._usual[pickle.SETITEMS[0]](self)

    def _add_items(self) -> None:
        self._check_distinct(self.metastack[-1][-1], self.stack)
        self._usual[pickle.ADDITEMS[0]](self)

    def _frozenset(self) -> None:
        self._check_distinct(set(), self.stack)
        self._usual[pickle.FROZENSET[0]](self)

    def _check_distinct(self, container: object, keys: Iterable[object]) -> None:
        """Raise `ShapeError` if a dict or a set would merge keys that were distinct for their writer."""
        if not isinstance(container, dict | set):
            return
        _, earlier = self.keys.setdefault(id(container), (container, set()))
        for key in keys:
            if key in earlier:
                raise ShapeError(f"two stored keys are equal with the fields of this code: {key!r}")
            earlier.add(key)

    def _new(self) -> None:
        kind, arguments = self.stack[-2:]
        if (stored := self.changed.get(kind)) is None or stored[0] != "tuple":
            self._usual[pickle.NEWOBJ[0]](self)
            # A dataclass without fields is pickled without state, so apply an empty state to add its new fields.
            if stored in (["dict"], ["slots"]):
                self.stack.append({})
                self._build()
            return
        values = self._fitted(kind, dict(zip(stored[1:], arguments, strict=True)))
        self.stack[-2:] = [tuple.__new__(kind, [values[name] for name in kind._fields])]

    def _build(self) -> None:
        instance, state = self.stack[-2:]
        kind = type(instance)
        stored = self.changed.get(kind)
        # Release 0.3.0 stored no shapes, not even for dataclasses with slots or for pydantic models.
        is_as_stored = stored is UNKNOWN and (isinstance(state, list) or "__pydantic_extra__" in state)
        if stored is None or stored[0] == "tuple" or is_as_stored:
            self._usual[pickle.BUILD[0]](self)
            return
        self.stack.pop()
        if stored is UNKNOWN and not dataclasses.is_dataclass(kind):
            values = _by_name(stored, state)
            private = {name: values.pop(name) for name in instance.__private_attributes__ if name in values}
            state = {"__pydantic_extra__": None, "__pydantic_private__": private}
            self._build_model(instance, state | {"__dict__": values, "__pydantic_fields_set__": {*values}})
            return
        if stored[0] == "model":
            self._build_model(instance, state)
            return
        for name, value in self._fitted(kind, _by_name(stored, state), instance).items():
            if name in slots_of(kind) or not hasattr(instance, "__dict__"):
                object.__setattr__(instance, name, value)
            else:
                vars(instance)[name] = value

    def _build_model(self, model: Any, stored: dict[str, Any]) -> None:
        kind = type(model)
        config = model.model_config
        fields = model_fields(kind)
        extra = dict(stored["__pydantic_extra__"] or {})
        promoted = {name: extra.pop(name) for name in fields if name in extra}
        values = self._fitted(kind, stored["__dict__"] | promoted, model)
        private = dict(stored["__pydantic_private__"] or {})
        for name, attribute in kind.__private_attributes__.items():
            if name in private or name in self.changed[kind]:
                continue
            if (factory := attribute.default_factory) is not None:
                takes_data = getattr(attribute, "default_factory_takes_validated_data", False)
                private[name] = factory(values | private) if takes_data else factory()
            elif type(attribute.default).__name__ != "PydanticUndefinedType":
                private[name] = copy.deepcopy(attribute.default)
        state = stored | {
            "__dict__": values,
            "__pydantic_extra__": extra if extra or config.get("extra") == "allow" else None,
            "__pydantic_private__": private if private or kind.__private_attributes__ else None,
        }
        for name, field in fields.items():
            if (validates := field.validate_default) is None:
                validates = config.get("validate_default")
            if name in promoted or (validates and name in values and name not in stored["__dict__"]):
                values[name] = _validated(kind, state, name)
        model.__setstate__(state)

    def _fitted(self, kind: type, values: dict[str, object], instance: object = None) -> dict[str, object]:
        """Return the stored attributes of a value with the defaults of its new fields, or raise `ShapeError`."""
        stored = self.changed[kind][1:]
        defaults = defaults_of(kind)
        if not stored:
            # No shape was stored, so guess the stored fields. Private attributes were probably not fields,
            # and a field with `init=False` may have existed without a value.
            stored = [name for name in values if name in defaults or not name.startswith("_")]
            declared = getattr(kind, "__dataclass_fields__", {})
            stored += [name for name, field in declared.items() if not field.init]
        removed = [name for name in stored if name in values and name not in defaults]
        added = [name for name in defaults if name not in stored and name not in values]
        has_dict = hasattr(instance, "__dict__")
        if removed and not has_dict:
            raise ShapeError(f"a stored {kind.__name__} has the fields {removed}, which its class lacks")
        if kind is self.whole:
            return values
        missing = [name for name in added if defaults[name] is None]
        methods = [name for name in removed if inspect.isfunction(getattr(kind, name, None))]
        # These changes need a migration, because a renamed field would be reset to its default, and a stored field
        # would hide a method of the same name.
        if missing or methods or (added and removed):
            reason = f"the new fields {missing} of {kind.__name__} have no default"
            if removed:
                reason = f"a stored {kind.__name__} has the fields {removed}, and its class has {added + methods} instead"
            if self.unconverted is None or not (has_dict and hasattr(instance, "__weakref__")):
                raise ShapeError(reason)
            self.unconverted.add(instance, removed, missing, reason)
        values = dict(values)
        fields = model_fields(kind)
        for name in added:
            if getattr(fields.get(name), "default_factory_takes_validated_data", False):
                values[name] = fields[name].default_factory(values)
            elif (default := defaults[name]) is not None:
                values[name] = default()
        return values

    _usual: ClassVar[dict[int, Any]] = pickle._Unpickler.dispatch  # noqa: SLF001 - the Python unpickler has no public name
    dispatch: ClassVar[dict[int, Any]] = {
        **_usual,
        pickle.REDUCE[0]: _reduce,
        pickle.NEWOBJ[0]: _new,
        pickle.BUILD[0]: _build,
        pickle.SETITEM[0]: _set_item,
        pickle.SETITEMS[0]: _set_items,
        pickle.ADDITEMS[0]: _add_items,
        pickle.FROZENSET[0]: _frozenset,
    }
