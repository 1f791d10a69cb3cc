"""Results of `map_blocks` whose shapes differ from the declared chunks.

Other operations rely on the declared shapes, so a block of another shape is an error. But if the array itself is
computed, as after saving each block, nothing relies on them. As in Dask, the blocks are then joined as they are.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from coterie._coterie import ArrayBlock, ArrayNode
from coterie.array._core import calls
from coterie.array._core.expressions import (
    Block,
    BlockFunction,
    Call,
    Region,
    flattened,
    inputs_of,
    with_replaced,
)
from coterie.array._core.types import NDArray
from coterie.array._core.validation import ShapeError

_Run = Callable[[list[ArrayNode]], Sequence[Any]]


class Joined:
    """The blocks of a result, some of which have another shape than was declared."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._misfits: dict[Block, ShapeError] = {}
        self.has_started = False

    def recording(self, refusal: MemoryError | None) -> Call:
        """Return a call that keeps misfits aside. After a `refusal` of the whole result, it accepts nothing else."""
        call = self._call

        def record(block: Block, region: Region, blocks: Sequence[ArrayBlock | NDArray]) -> NDArray:
            self.has_started = True
            spans = tuple((cuts[at], cuts[at + 1]) for cuts, at in zip(call.cuts, block, strict=True))
            try:
                result = call.function.call(block, spans, blocks)
            except ShapeError as error:
                # Drop the traceback, because its frames hold the input blocks.
                self._misfits[block] = error.with_traceback(None)
                return np.zeros([end - start for start, end in region], call.dtype)
            if refusal is not None:
                raise refusal
            return result

        if refusal is None:
            function = copy.copy(call.function)
            function.call = record
            return call._replace(function=function)
        cuts = [list(range(len(cuts))) for cuts in call.cuts]
        shape = [one[-1] for one in cuts]
        return call._replace(function=BlockFunction(record), cuts=cuts, shape=shape, borrows=False)

    def result(self, computed: ArrayBlock, dtype: np.dtype[Any]) -> NDArray:
        """Return the elements, from those that the engine has computed and the misfits."""
        elements = calls.as_numpy(computed, dtype)
        if not self._misfits:
            return elements
        blocks = np.empty([len(cuts) - 1 for cuts in self._call.cuts], object)
        for at in np.ndindex(blocks.shape):
            part = tuple(
                slice(*cuts[index : index + 2]) for cuts, index in zip(self._call.cuts, at, strict=True)
            )
            blocks[at] = self._misfits[at].block if at in self._misfits else elements[part]
        try:
            return np.block(blocks.tolist())
        except ValueError:
            raise next(iter(self._misfits.values())) from None


def compute(nodes: list[ArrayNode], dtypes: Sequence[np.dtype[Any]], run: _Run) -> list[NDArray]:
    """Compute expressions by `run`, and join the blocks of those results of `map_blocks` that nothing else needs."""
    operations, results = flattened(nodes)
    needed = {slot for one in operations for slot in inputs_of(one)}
    ends = {slot: one for slot in results if isinstance(one := operations[slot], Call) and slot not in needed}
    joined = {slot: Joined(call) for slot, call in ends.items() if call.function.is_users}

    def attempt(refusal: MemoryError | None) -> Sequence[Any]:
        recording = {slot: one.recording(refusal) for slot, one in joined.items()}
        return run(with_replaced(operations, results, recording) if joined else nodes)

    try:
        blocks = attempt(None)
    except MemoryError as error:
        # The declared result may be too large only because it is declared wrongly.
        if not joined or any(one.has_started for one in joined.values()):
            raise
        blocks = attempt(error)
    return [
        joined[slot].result(block, dtype) if slot in joined else calls.as_numpy(block, dtype)
        for slot, block, dtype in zip(results, blocks, dtypes, strict=True)
    ]
