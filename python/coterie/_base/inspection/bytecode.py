"""What the code of a function consists of, with that of its nested functions."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from types import CodeType


def walk_code(code: CodeType) -> Iterator[CodeType]:
    """Yield code, and then all that is nested in it. Before Python 3.12, that includes comprehensions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


def outline_code(code: CodeType, describe: Callable[[object], object] = lambda constant: constant) -> object:
    """Return data that is equal for code that differs only in line numbers. The keys of caches depend on its form."""
    constants = [
        outline_code(each, describe) if isinstance(each, CodeType) else describe(each)
        for each in code.co_consts
    ]
    return code.co_code, code.co_names, constants


def global_names(code: CodeType) -> list[str]:
    """Return the global names and the attributes that a function uses, in order."""
    return [name for part in walk_code(code) for name in part.co_names]


@functools.lru_cache(1024)
def operand_names(code: CodeType, operation: str) -> frozenset[str]:
    """Return the arguments of one bytecode `operation` in `code` and in its nested functions."""
    return frozenset(name for part in walk_code(code) for name in _read_arguments(part, operation))


def _read_arguments(code: CodeType, operation: str) -> list[str]:
    """Return the arguments of an operation. Most need no disassembly, which takes tens of milliseconds for a class."""
    import dis  # only initializers and functions that are sent by value need it

    opcodes = code.co_code[::2]
    wanted = dis.opmap.get(operation)
    if wanted not in set(opcodes):
        return []
    # As the documentation of `dis` says, this loads ``co_names[argument >> 1]``. With few names, that is one byte.
    if operation == "LOAD_GLOBAL" and len(code.co_names) <= 128:
        instructions = zip(opcodes, code.co_code[1::2], strict=True)
        return [code.co_names[argument >> 1] for opcode, argument in instructions if opcode == wanted]
    return [each.argval for each in dis.get_instructions(code) if each.opname == operation]
