"""What `explain` says: the steps of a computation, and the functions in each."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable
from typing import Any

from coterie.bag._sharing import shared
from coterie.bag._tasks import Call, Piece, Stored, alone, steps


def explained(expressions: Iterable[Any]) -> str:
    """Return a line for each step: how many tasks there are, and what each does with its elements."""
    expressions = shared(expressions)
    before = [[task.expression for task in tasks] for tasks in steps(expressions)]
    return "\n".join(
        f"{number}. {count} task{'s' * (count > 1)}: {text}"
        for number, step in enumerate([*reversed(before), expressions], 1)
        for text, count in Counter(map(_text, step)).items()
    )


def _text(expression: Any) -> str:
    if type(expression) is not Call:
        return "results" if isinstance(expression, Piece) else "elements"
    function, args, kwds, _ = expression
    if function is alone:
        return _text(args[0])
    inputs = [arg for arg in args if isinstance(arg, (Call, Piece, Stored))]
    own = ", ".join(filter(None, map(_name, [arg for arg in (*args, *kwds.values()) if callable(arg)])))
    # Inputs with the same description, such as the results of many partitions, are named once.
    before = " + ".join(dict.fromkeys(map(_text, inputs)))
    return f"{before}{' → ' * bool(before)}{function.__name__}{f'({own})' * bool(own)}"


def _name(function: Any) -> str:
    if isinstance(function, functools.partial):
        inner = [_name(part) for part in function.args if callable(part)]
        return ", ".join(inner) or _name(function.func)
    return getattr(function, "__name__", None) or repr(function)
