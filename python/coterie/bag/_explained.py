"""The output of `explain`: the steps of a computation, and the functions in each step."""

from __future__ import annotations

import functools
import operator
from collections import Counter
from collections.abc import Iterable, Mapping

from coterie.bag._keys import combined
from coterie.bag._sharing import plan_without_running
from coterie.bag._tasks import (
    Call,
    Expression,
    Piece,
    Task,
    alone,
    call,
    for_several,
    needs_workers,
    senders,
    steps,
)

# Maps each function in an expression to the name of the bag operation that it implements.
_OPERATIONS = {
    function: name
    for name, functions in {
        "read_text": "Lines decoded",
        "read_json": "_documents",
        "read_csv": "rows",
        "read_parquet": "records",
        "map": "mapped mapped_together starmapped",
        "map_partitions": "applied",
        "filter": "filtered",
        "flatten": "flattened",
        "repartition": "halved",
        "accumulate": "accumulated",
        "reduction": "reduced merged_results",
        "frequencies": "count",
        "distinct": "add_first",
        "foldby": "add_folded",
        "reduce_by_key": "add_up add_values",
        "mapreduce": "bag_sums as_pairs",
        "groupby": "keyed",
        "join": "looked_up sided paired _with_matched_keys",
        "sort": "ordered ranges sample cuts",
        "to_textfiles": "draft_text write",
        "to_parquet": "schemas draft",
        "to_dataframe": "frame",
    }.items()
    for function in functions.split()
}


def operation(expression: Expression, names: Mapping[Task, str]) -> str:
    """Return the name of the last operation in an expression, for a cluster's dashboard.

    `names` maps tasks to their names.
    """
    if type(expression) is Piece:
        return names[expression.task]
    if type(expression) is not Call:
        return "bag"
    # The first argument of `combined` is the function that identifies the operation.
    function = expression.args[0] if expression.function is combined else expression.function
    function = function.func if type(function) is functools.partial else function
    inner = (operation(arg, names) for arg in expression.args)
    own = _OPERATIONS.get(getattr(function, "__name__", ""))
    return own or next((name for name in inner if name != "bag"), "bag")


def explained(expressions: Iterable[Expression]) -> str:
    """Return a line for each step: how many tasks there are, and what each does with its elements."""
    expressions = plan_without_running(list(expressions))
    before = [[one for task in tasks for one in senders(task)] for tasks in steps(expressions)]
    return "\n".join(
        f"{number}. {count} {'tasks' if count > 1 else 'task'}: {text}"
        for number, step in enumerate([*reversed(before), expressions], 1)
        for text, count in Counter(map(_text, step)).items()
    )


def _text(expression: Expression) -> str:
    if type(expression) is not Call:
        return "results" if isinstance(expression, Piece) else "elements"
    function, args, kwds, _ = expression
    if function in (alone, for_several):
        return _text(args[0])
    if function is operator.call:
        return _text(call(*args))
    inputs = list(filter(needs_workers, args))
    own = ", ".join(filter(None, map(_name, [arg for arg in (*args, *kwds.values()) if callable(arg)])))
    # Inputs with the same description, such as the results of many partitions, are named once.
    before = " + ".join(dict.fromkeys(map(_text, inputs)))
    return f"{before}{' → ' * bool(before)}{_name(function)}{f'({own})' * bool(own)}"


def _name(function: object) -> str:
    if isinstance(function, functools.partial):
        inner = [_name(part) for part in function.args if callable(part)]
        return ", ".join(inner) or _name(function.func)
    return getattr(function, "__name__", None) or repr(function)
