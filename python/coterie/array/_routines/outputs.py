"""Functions with several outputs, which must all come from the same call.

The engine takes one block from each call. So a call packs its outputs into a row of bytes, and each output is an array
that unpacks its part of these rows. The engine then keeps a row until its last output is read, as it does any block.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from coterie.array._core import calls
from coterie.array._core.base import Array
from coterie.array._core.expressions import Block
from coterie.array._core.types import DType, NDArray, Shape
from coterie.array._core.validation import exact
from coterie.array._routines.arguments import of_block
from coterie.array._routines.blocks import Letters, Pairs, call_blocks

# The letter of the axis along which a row lies.
_BYTES = ("bytes",)
# An output's part of a row begins with this many bytes for its status, which keeps its elements aligned.
_HEADER = 16
# A wrong output is an error only if it is used. Its part then holds the class and the message of the error.
_ERRORS = (TypeError, ValueError)
_MESSAGE_MAX = 1008


class Output(NamedTuple):
    """One output of a function. All outputs begin with the same loop axes, and their other axes have one chunk."""

    letters: Letters
    chunks: Sequence[Shape]
    dtype: DType
    #: Takes the function's result and the shape of this output's block, and returns that block.
    select: Callable[[Any, tuple[int, ...]], NDArray]


def call_once(
    function: Callable[..., object],
    name: str,
    pairs: Pairs,
    loops: int,
    outputs: Sequence[Output],
    kwargs: dict[str, object],
) -> list[Array]:
    """Return an array for each output of ``function(blocks, **kwargs)``. `loops` is the number of loop axes."""
    if len(outputs) == 1:
        return [_call_for_one(function, name, pairs, outputs[0], kwargs)]
    letters = outputs[0].letters[:loops]
    grid = [(1,) * len(parts) for parts in outputs[0].chunks[:loops]]
    if any(one.dtype.hasobject or calls.is_open(one.dtype) for one in outputs):
        # The size of the results is not known, so Python holds them.
        call = functools.partial(_call_and_box, function)
        boxes = call_blocks(call, name, pairs, letters, grid, np.dtype(object), kwargs=kwargs)
        return [_output(functools.partial(_unbox, one), name, boxes, letters, one) for one in outputs]
    sizes = [_HEADER + max(_largest_block(one), _MESSAGE_MAX) for one in outputs]
    starts = [0, *itertools.accumulate(-(-size // _HEADER) * _HEADER for size in sizes)]
    call = functools.partial(_call_and_pack, function, name, outputs, starts)
    letters = (*letters, _BYTES)
    rows = call_blocks(call, name, pairs, letters, [*grid, (starts[-1],)], np.dtype(np.uint8), kwargs=kwargs)
    return [
        _output(functools.partial(_unpack, one), name, rows[..., start:end], letters, one)
        for one, (start, end) in zip(outputs, itertools.pairwise(starts), strict=True)
    ]


def _call_for_one(
    function: Callable[..., object], name: str, pairs: Pairs, output: Output, kwargs: dict[str, object]
) -> Array:
    letters, chunks, dtype, select = output

    def call(block: Block, blocks: list[NDArray], /, **named: object) -> NDArray:
        return select(function(blocks, **named), of_block(chunks, block))

    return call_blocks(call, name, pairs, letters, chunks, dtype, kwargs=kwargs)


def _output(
    extract: Callable[..., object], name: str, results: Array, letters: Letters, output: Output
) -> Array:
    return call_blocks(
        extract, f"an output of {name}", [(results, letters)], output.letters, output.chunks, output.dtype
    )


def _largest_block(output: Output) -> int:
    return int(math.prod(map(max, output.chunks))) * output.dtype.itemsize


def _shape_of(output: Output, block: Block) -> tuple[int, ...]:
    """Return the shape of an output's block. `block` begins with the indices along the loop axes."""
    indices = (*block, *(0,) * len(output.chunks))
    return of_block(output.chunks, indices[: len(output.chunks)])


def _call_and_pack(
    function: Callable[..., object],
    name: str,
    outputs: Sequence[Output],
    starts: list[int],
    block: Block,
    blocks: list[NDArray],
    /,
    **named: object,
) -> NDArray:
    results = function(blocks, **named)
    row = np.zeros(starts[-1], np.uint8)
    for output, start in zip(outputs, starts, strict=False):
        shape = _shape_of(output, block)
        try:
            elements = exact(output.select(results, shape), output.dtype, name)
        except _ERRORS as error:
            row[start] = 1 if isinstance(error, _ERRORS[0]) else 2
            elements = np.frombuffer(str(error).encode()[:_MESSAGE_MAX], np.uint8)
        np.ndarray(elements.shape, elements.dtype, row, start + _HEADER)[...] = elements
    return row


def _unpack(output: Output, block: Block, blocks: list[NDArray], /) -> NDArray:
    part = blocks[0].reshape(-1)
    if status := part[0]:
        raise _ERRORS[status - 1](part[_HEADER:].tobytes().rstrip(b"\0").decode(errors="ignore"))
    return np.ndarray(_shape_of(output, block), output.dtype, part, _HEADER)


@dataclass
class _Results:
    """What a function has returned. NumPy would look into a tuple."""

    value: object


def _call_and_box(
    function: Callable[..., object], block: Block, blocks: list[NDArray], /, **named: object
) -> NDArray:
    box = np.empty((1,) * len(block), object)
    box[(0,) * len(block)] = _Results(function(blocks, **named))
    return box


def _unbox(output: Output, block: Block, blocks: list[NDArray], /) -> NDArray:
    return output.select(blocks[0].item().value, _shape_of(output, block))
