"""The expression that reads an array from a file or another object."""

from __future__ import annotations

from coterie._coterie import ArrayNode
from coterie.array._core import stored
from coterie.array._core.calls import wrap
from coterie.array._core.expressions import Block, BlockFunction, Region
from coterie.array._core.remote_reads import RemoteRead
from coterie.array._core.sources import Reader
from coterie.array._core.threads import inside
from coterie.array._core.types import Chunks, NDArray


def reading(reader: Reader, chunks: Chunks) -> ArrayNode:
    """Return the expression that reads an array with these chunks from a file or another object."""

    def read(_block: Block, region: Region, _blocks: list[NDArray]) -> NDArray:
        with inside(deep=True):  # the source may itself compute chunked arrays
            return reader(region)

    def read_directly(_block: Block, region: Region, _blocks: object) -> NDArray:
        return reader(region)

    name = stored.name_of(reader.source)
    dtype = reader.dtype
    # A direct read needs none of the wrappers, which would hold the GIL for longer than the read does.
    function = BlockFunction(read_directly) if reader.is_direct else wrap(read, name, [], dtype)
    if stored.is_remote(reader.source):
        function = RemoteRead(function.call)
        function.narrow_cuts = stored.narrow_cuts(reader.source, chunks, dtype.itemsize)
    function.reader = reader
    function.stays_here = stored.is_in_this_process(reader.source)
    shape = list(map(sum, chunks))
    cuts = stored.read_cuts(reader.source, chunks, dtype.itemsize)
    return ArrayNode.call(function, name, [], shape, dtype.str, cuts, elastic=True, borrows=True)
