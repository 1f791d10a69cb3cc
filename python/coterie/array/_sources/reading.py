"""Arrays that read from a file or another object."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import chunking
from coterie.array._core.base import Array, from_node
from coterie.array._core.calls import wrap
from coterie.array._core.expressions import Block, BlockFunction, Region
from coterie.array._core.masks import MASKED, Masked, with_mask
from coterie.array._core.threads import inside
from coterie.array._core.types import Chunks, ChunksLike, DType, NDArray
from coterie.array._core.unresolved import AwaitsElements, promise
from coterie.array._sources import stored
from coterie.array._sources.readers import Missing, Reader, dtype_of, fill_value_in
from coterie.array._sources.selected_reads import RemoteRead, ZarrRead


def is_source(thing: Any) -> bool:
    """Whether an object can be read in parts, by slices."""
    if (
        not hasattr(type(thing), "__getitem__")
        or isinstance(thing, np.generic)
        or not hasattr(thing, "shape")
    ):
        return False
    if thing.shape is None:
        raise ValueError("the data set is empty: it has a dtype, but neither a shape nor elements")
    try:
        np.dtype(thing.dtype)
    except (AttributeError, TypeError):
        return False
    # A pandas object is already in memory, and is indexed by label, not by position.
    return not hasattr(thing, "to_numpy") or hasattr(thing, "chunks")


def from_source(
    source: Any,
    chunks: ChunksLike = "auto",
    dtype: DType | None = None,
    lock: object = False,
    getitem: Callable[..., object] | None = None,
    asarray: bool | None = None,
    missing: Missing = None,
) -> Array:
    """Return an array that reads the parts of a source when they are needed."""
    shape = tuple(map(int, source.shape))
    dtype = dtype_of(source, missing) if dtype is None else dtype
    chunks = chunking.of_source(source, chunks, shape, dtype)
    if missing == "mask" and not dtype.hasobject and not dtype.names:
        # Read elements and mask as one array of records, so that each part is read once.
        dtype = with_mask(dtype)
        records = from_node(
            reading(Reader(source, dtype, lock, getitem, asarray, missing), chunks), chunks, dtype
        )
        data, mask = (records[name] for name in MASKED)
        return promise(Masked(data, mask, fill_value_in(source)), chunks, data.dtype)
    read = Reader(source, dtype, lock, getitem, asarray, "nan" if missing == "nan" else None)
    if dtype.hasobject:
        everything = tuple((0, length) for length in shape)
        return promise(AwaitsElements(lambda: read(everything), (), {}), chunks, dtype)
    return from_node(reading(read, chunks), chunks, dtype)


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
    shape = list(map(sum, chunks))
    cuts = stored.read_cuts(reader.source, chunks, dtype.itemsize)
    objects = stored.stored_objects(reader.source, tuple(shape), dtype.itemsize)
    if stored.is_remote(reader.source):
        function = RemoteRead(function.call)
    elif objects is not None and stored.narrow_cuts(objects, dtype.itemsize) != cuts:
        function = ZarrRead(function.call)
    function.reader = reader
    function.stays_here = stored.is_in_this_process(reader.source)
    return ArrayNode.call(function, name, [], shape, dtype.str, cuts, elastic=True, borrows=True)
