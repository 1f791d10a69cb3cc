"""Makes a computation follow ``np.errstate(...="raise")``.

The engine's loops report no floating-point errors, and its threads do not inherit NumPy's settings. So if the thread
that computes has asked for errors, the expressions are rebuilt from calls of NumPy, which carry the settings with them
to any thread or worker.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core.expressions import (
    BlockFunction,
    Call,
    Fold,
    Map,
    Opaque,
    Operation,
    Scan,
    flattened,
    inputs_of,
    shape_of,
)
from coterie.array._core.types import DType, NDArray

# The kinds of errors that raise, as arguments of `np.errstate`.
_Settings = Mapping[str, Any]
# The only loops for integers that report errors.
_DIVISIONS = frozenset({"floor_divide", "remainder", "fmod", "reciprocal"})


def quiet() -> np.errstate:
    """Turn off NumPy's warnings, which the engine's loops do not give either. Errors stay on."""
    return np.errstate(all="ignore", **_raising())


def checked(nodes: list[ArrayNode]) -> list[ArrayNode]:
    """Return expressions that raise the floating-point errors for which this thread has asked."""
    if not (settings := _raising()):
        return nodes
    operations, results = flattened(nodes)
    built: list[ArrayNode] = []
    shapes: list[list[int]] = []
    for operation in operations:
        built.append(_checked(operation, built, shapes, settings))
        shapes.append(shape_of(operation, [shapes[slot] for slot in inputs_of(operation)]))
    return [built[slot] for slot in results]


def _raising() -> _Settings:
    return {kind: mode for kind, mode in np.geterr().items() if mode == "raise"}


def _checked(
    operation: Operation, built: list[ArrayNode], shapes: list[list[int]], settings: _Settings
) -> ArrayNode:
    if isinstance(operation, Call) and (operation.inputs or operation.function.is_users):
        return _with_settings(operation, settings).build(built)
    node = operation.build(built)
    if isinstance(operation, Map):
        return _by_numpy(operation, [built[slot] for slot in operation.inputs], settings) or node
    if isinstance(operation, (Fold, Scan)) and operation.name in ("sum", "product"):
        return (
            _checked_total(operation, built[operation.source], shapes[operation.source], node, settings)
            or node
        )
    return node


def _with_settings(operation: Call, settings: _Settings) -> Call:
    original = operation.function
    call = original.call
    ignored: _Settings = {kind: mode for kind, mode in np.geterr().items() if mode == "ignore"}

    def raising(*arguments: Any) -> NDArray:
        with np.errstate(**ignored, **settings):
            return call(*arguments)

    # A user's function must not become a loop of the engine. It may change its inputs.
    function = Opaque(raising) if hasattr(original, "trace") else copy.copy(original)
    function.call = raising
    function.unchecked = original.unchecked
    return operation._replace(function=function, borrows=operation.borrows and not hasattr(original, "trace"))


def _by_numpy(operation: Map, inputs: list[ArrayNode], settings: _Settings) -> ArrayNode | None:
    """Return a call of NumPy in place of a loop; None if the loop has no errors to report."""
    dtypes = [np.dtype(one.kind) for one in inputs]
    name = "multiply" if operation.name == "term" else operation.name
    # The engine knows only the size of these numbers.
    for prefix, kind in (("half_", "f"), ("complex_", "c")):
        if name.startswith(prefix):
            name = name.removeprefix(prefix)
            dtypes = [np.dtype(f"{kind}{one.itemsize}") for one in dtypes]
    dtype = operation.dtype
    if name == "cast":
        dtypes[0], target = (np.dtype("f2" if one == "|V2" else one) for one in (inputs[0].kind, dtype))
        dtype = target.str
    if dtypes[0].kind not in "fc" and name not in _DIVISIONS:
        return None
    function: Any = (lambda block: block.astype(dtype)) if name == "cast" else vars(np).get(name)
    if name != "cast" and not isinstance(function, np.ufunc):
        return None
    return _elementwise(function, name, inputs, dtypes, operation.shape, dtype, settings)


def _checked_total(
    operation: Fold | Scan, source: ArrayNode, shape: list[int], total: ArrayNode, settings: _Settings
) -> ArrayNode | None:
    """Return a sum or product that raises an error if it is less finite than its terms; None if it cannot be."""
    if np.dtype(source.kind).kind != "f" or 0 in shape:
        return None

    def counted(test: str) -> ArrayNode:
        """Count the terms of each result that pass a test."""
        flags: Any = ArrayNode.map(test, [source], shape)
        return operation._replace(source=0, name="sum").build([flags.cast("<i8")])

    def check(result: NDArray, nans: NDArray, infinities: NDArray) -> NDArray:
        overflows = ~np.isfinite(result) & (nans + infinities == 0)
        if "over" in settings and overflows.any():
            raise FloatingPointError(f"overflow encountered in {name}")
        if "invalid" in settings and (np.isnan(result) & (nans == 0)).any():
            raise FloatingPointError(f"invalid value encountered in {name}")
        return result.copy()

    name = operation.name
    inputs = [total, counted("isnan"), counted("isinf")]
    dtypes = [np.dtype(one.kind) for one in inputs]
    return _elementwise(check, name, inputs, dtypes, shape_of(operation, [shape]), total.kind, settings)


def _elementwise(
    function: Callable[..., Any],
    name: str,
    inputs: list[ArrayNode],
    dtypes: list[DType],
    shape: list[int],
    dtype: str,
    settings: _Settings,
) -> ArrayNode:
    def call(_block: object, _region: object, blocks: Sequence[Any]) -> NDArray:
        given = [np.asarray(block).view(kind) for block, kind in zip(blocks, dtypes, strict=True)]
        with np.errstate(all="ignore", **settings):
            return np.asarray(function(*given)).view(dtype)

    spans = [(one.broadcast(shape), list(range(len(shape)))) for one in inputs]
    cuts = [[0, length] for length in shape]
    return ArrayNode.call(BlockFunction(call), name, spans, shape, dtype, cuts, elastic=True, borrows=True)
