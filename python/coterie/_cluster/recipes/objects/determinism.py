"""Finds what would make a method's effect differ between processes. Only the method's own code is examined."""

from __future__ import annotations

import dis
import functools
import inspect
import random
import re
import sys
from collections.abc import Iterator
from datetime import date
from types import CodeType, FunctionType, ModuleType
from typing import Final

from coterie._base.inspection.bytecode import operand_names
from coterie._cluster.recipes.objects.imports import changes_in
from coterie._cluster.recipes.objects.methods import class_attribute

_CLOCKS_AND_DRAWS: Final = re.compile(
    r"""time\.(time|monotonic|perf_counter|process_time|thread_time|clock_gettime)(_ns)?
    | datetime\.(date|datetime)\.(now|utcnow|today) | django\.utils\.timezone\.now
    | uuid\.uuid[1467] | (os|posix|nt)\.(urandom|getrandom)
    | secrets\.(token_\w+|choice|randbelow|randbits|SystemRandom)
    | random\.(rand\w+|choices?|sample|shuffle|uniform|triangular|gauss|getrandbits|\w+variate|SystemRandom)
    | (time\.(localtime|gmtime|ctime|asctime|strftime) | random\.Random | numpy\.random\.default_rng)\(\)
    | numpy\.random\.(?!default_rng|bit_generator|mtrand|seed|[gs]et_)[a-z]\w+""",
    re.VERBOSE,
)
# The instructions that can stand between a function and its call without being an argument.
_NEUTRAL: Final = ("EXTENDED_ARG", "PRECALL", "PUSH_NULL")


@functools.cache
def clock_or_draw(kind: type, method: str) -> str | None:
    """Return the first clock or source of random values that a method names, if there is one."""
    if (function := _function(kind, method)) is None:
        return None
    scope = dict(function.__globals__)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            scope[name] = cell.cell_contents
        except ValueError:  # the variable has no value yet
            scope.pop(name, None)
    defaults = *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()
    names = *map(_full_name, defaults), *_names_in(function.__code__, scope, {})
    return next(filter(_CLOCKS_AND_DRAWS.fullmatch, names), None)


@functools.cache
def mutated_attributes(kind: type, method: str) -> set[str]:
    """Return the names of the containers that a method changes in place, and never assigns."""
    if (function := _function(kind, method)) is None:
        return set()
    return changes_in(function.__code__) - operand_names(function.__code__, "STORE_ATTR")


@functools.cache
def assigned_class_attributes(kind: type, method: str) -> set[str]:
    """Return the attributes that a method assigns on its class, unless they may be caches.

    Caches are private, or are filled after a test such as ``if Shop.table is None``. They are never changed by ``+=``.
    """
    if (function := _function(kind, method)) is None:
        return set()
    steps = [step for step in dis.get_instructions(function) if step.opname not in _NEUTRAL]
    assigned, augmented, read, tested = set[str](), set[str](), set[str](), set[str]()
    fills_cache = False
    for at, step in enumerate(steps):
        if "_IF_" in step.opname:
            tested |= read
        elif step.opname == "STORE_ATTR" and _loads_class(steps, at - 1, kind):
            assigned.add(step.argval)
            fills_cache |= step.argval in tested
        elif step.opname == "LOAD_ATTR" and steps[at - 1].opname == "COPY":
            # ``+=`` copies the owner on the stack, to read the attribute and then assign it.
            if _loads_class(steps, at - 2, kind):
                augmented.add(step.argval)
        elif step.opname in ("LOAD_ATTR", "LOAD_CONST") and isinstance(step.argval, str):
            read.add(step.argval)
    return augmented | {name for name in assigned if not (fills_cache or name.startswith("_"))}


def _loads_class(steps: list[dis.Instruction], at: int, kind: type) -> bool:
    """Return whether a step ends an expression such as ``Shop``, ``self.__class__`` or ``type(self)``."""
    step = steps[at]
    if step.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
        return step.argval in ("__class__", *(base.__name__ for base in kind.__mro__))
    if step.opname == "CALL":
        return (steps[at - 2].opname, steps[at - 2].argval, step.arg) == ("LOAD_GLOBAL", "type", 1)
    return (step.opname, step.argval) == ("LOAD_ATTR", "__class__")


def _function(kind: type, method: str) -> FunctionType | None:
    """Return the function of a method, without its decorators."""
    attribute = class_attribute(kind, method)
    function = inspect.unwrap(getattr(attribute, "func", attribute))  # type: ignore[arg-type]
    return function if isinstance(function, FunctionType) else None


def _names_in(code: CodeType, scope: dict[str, object], imported: dict[str, str]) -> Iterator[str]:
    """Yield full names, such as "time.time", for the global and imported names in `code`, and for their attributes."""
    scope = {name: value for name, value in scope.items() if name not in code.co_cellvars}
    imported = imported.copy()
    # The full name of the value on top of the stack, and that of the module of the latest import.
    name = module = ""
    for step in dis.get_instructions(code):
        operation = step.opname
        # Some instructions combine two, and have a pair of variables.
        variables = step.argval if "FAST" in operation and type(step.argval) is tuple else (step.argval,)
        if operation.startswith(("STORE_FAST", "STORE_DEREF")) and name:
            # ``import a.b`` binds ``a``.
            imported[variables[0]] = (
                variables[0] if module.startswith(f"{variables[0]}.") and name == module else name
            )
        if operation == "IMPORT_NAME":
            name = module = step.argval
        elif operation == "IMPORT_FROM":
            name = module if module.endswith(f".{step.argval}") else f"{module}.{step.argval}"
        elif operation in ("LOAD_ATTR", "LOAD_METHOD") and name:
            member = getattr(sys.modules.get(name), "__dict__", {}).get(step.argval)
            yield (name := f"{name}.{step.argval}")
            name = _full_name(member) or name
        elif operation in ("LOAD_GLOBAL", "LOAD_DEREF"):
            name = imported.get(step.argval) or _full_name(scope.get(step.argval))
        elif operation == "CALL":
            # Some functions use the clock or the system's entropy only if their last argument is left out.
            name = f"{name}()" if step.arg == int(name == "time.strftime") else ""
        elif operation not in _NEUTRAL and (name, operation) != ("time.strftime", "LOAD_CONST"):
            name = imported.get(variables[-1], "") if "LOAD_FAST" in operation else ""
        yield name
    for inner in (each for each in code.co_consts if isinstance(each, CodeType)):
        yield from _names_in(inner, scope, imported)


def _full_name(value: object) -> str:
    """Return the name of a module, class or function; "" for other values."""
    if isinstance(value, ModuleType):
        return value.__name__
    if isinstance(value, type):
        is_date = issubclass(value, date) and value is not date
        return "datetime.datetime" if is_date else f"{value.__module__}.{value.__name__}"
    if not inspect.isroutine(value):
        return ""
    name = getattr(value, "__name__", "")
    if isinstance(owner := getattr(value, "__self__", None), type):
        return f"{_full_name(owner)}.{name}"
    # The functions of `random` are methods of a hidden generator.
    return f"{'random' if vars(random).get(name) is value else getattr(value, '__module__', '')}.{name}"
