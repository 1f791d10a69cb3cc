"""Writing arrays to files and other targets, and reading them from files."""

from __future__ import annotations

import functools
import os
import pickle
import threading
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from numbers import Integral
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from coterie._base.borrowed import xarray as borrowed_xarray
from coterie._base.system import files, paths
from coterie.array._core import chunking, ownership
from coterie.array._core.base import Array, try_counting
from coterie.array._core.calls import node, unmasked
from coterie.array._core.default_engines import DefaultEngine
from coterie.array._core.expressions import (
    Block,
    Call,
    Map,
    Memory,
    Operation,
    functions_in,
    inputs_of,
    operations_of,
)
from coterie.array._core.masks import is_masked
from coterie.array._core.types import DType, NDArray
from coterie.array._core.unresolved import AwaitsElements, Part, promise, resolved_inputs
from coterie.array._dask import graphs as dask_graphs
from coterie.array._io import locations
from coterie.array._routines import creation, shapes
from coterie.array._routines.blocks import call_blocks, promised
from coterie.array._runtime import foreign, running
from coterie.array._sources.portable import Portable
from coterie.array._sources.readers import holding
from coterie.array._sources.stored import has_uneven_grid, is_shared_store, lock_of
from coterie.array._sources.zarr_arrays import ZarrAccess, is_zarr_array

__all__ = ["from_npy_stack", "store", "to_npy_stack"]

# The indices that are written along each axis of a target. An int selects one index on an axis that the source lacks.
_Region: TypeAlias = list[int | range | NDArray]

# Held by each write that may share a stored chunk with another write.
_shared_chunks = threading.RLock()


def store(
    sources: Array | Iterable[Array],
    targets: Any,
    lock: object = True,
    regions: object = None,
    compute: bool = True,
    return_stored: bool = False,
    **settings: Any,
) -> Any:
    """Write arrays chunk by chunk to targets that support assignment: HDF5, Zarr, memory maps.

    If an array reads from a target, and not just the elements that it replaces, all arrays are computed before
    anything is written: into temporary files if they are large. Not every such overlap can be detected: see
    "Overwriting a source" in :doc:`/array-compatibility`.

    Parameters
    ----------
    sources : Array or sequence of Array
        The arrays to write.
    targets : object or sequence
        The targets. Each chunk is written by ``target[slices] = block``.
    lock : bool or lock, default True
        Whether only one thread at a time may write, or a lock that a writing thread has to hold.
    regions : tuple of slice or list, optional
        The part of the target to write to, or a list with the part of each target.
    compute : bool, default True
        Whether to write now. Otherwise lazy arrays are returned, and the targets are written when these are
        computed.
    return_stored : bool, default False
        Whether to return arrays that read the written elements from the targets.
    **settings
        Settings of :func:`coterie.array.compute`.

    Notes
    -----
    An overlap is detected for NumPy arrays that share memory or a mapped file, and for the same Zarr array, HDF5 dataset or netCDF
    variable under any path, link or URL, even if xarray or ``dask.array.from_zarr`` opened it.

    On a cluster, workers write to Zarr directories and object stores. The client fetches and writes everything else:
    other targets, an array that replaces its own source, and multiple or lazy writes that cut through stored chunks.

    Examples
    --------
    >>> import numpy as np
    >>> target = np.zeros(4)
    >>> da.store(da.ones(4, chunks=2), target)
    >>> target
    array([1., 1., 1., 1.])
    """
    sources = foreign.admit_lazy(sources)
    if isinstance(sources, Array):
        sources = [sources]
        targets = [targets]
    sources = list(sources)
    targets = list(targets)
    if not all(isinstance(source, Array) for source in sources):
        raise ValueError("all sources must be chunked arrays")
    if len(sources) != len(targets):
        raise ValueError(f"there are {len(sources)} sources, but {len(targets)} targets")
    each_region = list(regions) if isinstance(regions, list) else [regions] * len(sources)
    if len(each_region) != len(sources):
        raise ValueError(f"there are {len(sources)} sources, but {len(each_region)} regions")
    held = threading.Lock() if lock is True else lock
    parts = [_region(*one) for one in zip(sources, targets, each_region, strict=True)]
    # With compute=False, `in_two_steps` runs later. Copy the sources, so that it does not see later assignments.
    copies = [source.copy() for source in sources]

    # Chunks are written in any order. If a target is also an input, a chunk could be overwritten before it is read.
    is_unsafe = _overwrites_input(sources, list(map(ownership.unlabeled, targets)), each_region)
    # If a write reads its own target, run it in this process. A cluster reruns the tasks of a dead worker,
    # and a rerun task would read its own earlier output.
    stays_here = is_unsafe is not None
    # If the write is lazy, it will run on the cluster that is given in `settings`.
    is_named = settings.get("engine") is not None or settings.get("scheduler") is not None
    cluster = running.cluster_for([], settings) if is_named and not compute else None
    default_engine = None if cluster is None else DefaultEngine(cluster)

    def writing(arrays: Sequence[Array]) -> tuple[Array, ...]:
        reads = return_stored and not compute
        # Two writes in one computation may each cover part of the same stored chunk. Without a lock, one of
        # them could be lost.
        is_alone = compute and len(arrays) == 1
        writers = (
            _Writer(target, held, part, reads, shares=not is_alone and _cuts_a_chunk(target, part))
            for target, part in zip(targets, parts, strict=True)
        )
        return tuple(
            one.writing(array, stays_here, default_engine) for one, array in zip(writers, arrays, strict=True)
        )

    def in_two_steps() -> tuple[object, ...]:
        kept = running.load(copies, "the array is written over its own source", **settings)
        return running.compute(*writing(kept), **settings)

    written = writing(sources)
    if is_unsafe:
        call = AwaitsElements(in_two_steps, (), {})
        written = tuple(promise(Part(call, at), one.chunks, one.dtype) for at, one in enumerate(written))
    if compute:
        running.compute(*written, **settings)
        if not return_stored:
            return None
        stored = (
            creation.from_array(target, lock=lock, copy=False, missing="mask" if is_masked(source) else None)
            for source, target in zip(sources, targets, strict=True)
        )
        written = tuple(
            array[... if region is None else region].rechunk(source.chunks)
            for source, array, region in zip(sources, stored, each_region, strict=True)
        )
    return written[0] if len(written) == 1 else written


def _overwrites_input(sources: list[Array], targets: list[object], regions: list[object]) -> bool | None:
    """Whether elements of a target may be read after they were written; None if no target is read at all."""
    answer = None
    kinds = {_storage(target) for target in targets}
    for number, source in enumerate(sources):
        for array in resolved_inputs(source):
            steps = operations_of(node(array))
            graphs = [one.collection for one in functions_in(steps) if isinstance(one, dask_graphs.Chunks)]
            if any(
                _storage(read) in kinds - {"memory"}
                for one in graphs
                for read in locations.sources_in_graph(one)
            ):
                return True  # Dask's tasks may move elements
            for slot, read in enumerate(map(_source_of, steps)):
                if read is None or _storage(read) not in kinds:
                    continue
                for at, target in enumerate(targets):
                    if not _overlaps(read, target):
                        continue
                    # An overlap is safe only if an array is written to its own source, and no element moves.
                    is_own = at == number and array is source and regions[at] is None
                    is_same_layout = _layout(read) == _layout(target)
                    if not (is_own and is_same_layout and _stays(steps, slot, source.shape)):
                        return True
                    answer = False
    return answer


def _source_of(operation: Operation) -> object:
    """Return the NumPy array, file or other object that an operation reads, or None."""
    if isinstance(operation, Call) and (reader := operation.function.reader) is not None:
        return ownership.unlabeled(reader.source)
    return np.asarray(operation.elements) if isinstance(operation, Memory) else None


def _storage(thing: object) -> Hashable:
    """Return a key that is equal for objects with the same storage. All NumPy arrays share one key."""
    return "memory" if isinstance(thing, np.ndarray) else locations.identity(thing)


def _overlaps(read: object, target: object) -> bool:
    if isinstance(read, np.ndarray) and isinstance(target, np.ndarray):
        # This compares only the address ranges. A false positive costs a temporary copy, but is otherwise harmless.
        return bool(np.may_share_memory(read, target)) or ownership.may_map_same_file(read, target)
    return bool(_storage(read) == _storage(target))


def _layout(thing: object) -> object:
    return (thing.ctypes.data, thing.shape, thing.strides) if isinstance(thing, np.ndarray) else None


def _stays(steps: Sequence[Operation], first: int, shape: tuple[int, ...]) -> bool:
    """Whether each element of step `first` affects only the same element, or the same chunk, of the last step."""
    # Each step comes after its inputs, so one pass finds all steps that depend on step `first`.
    needing = {first}
    for slot, step in enumerate(steps):
        if needing.isdisjoint(inputs_of(step)):
            continue
        if not isinstance(step, (Map, Call)) or tuple(step.shape) != shape:
            return False
        if isinstance(step, Call) and not all(
            len(spans) == len(shape)
            and all(
                span in (axis, (axis, list(pairwise(cut)))) or (span is None and len(cut) == 2)
                for axis, (span, cut) in enumerate(zip(spans, step.cuts, strict=True))
            )
            for one, spans in step.inputs
            if one in needing
        ):
            return False
        needing.add(slot)
    return True


def _region(source: Array, target: object, region: Any) -> _Region:
    """Return the indices of the target to write to: a range or an array for each axis of the source."""
    try_counting(source)
    shape = getattr(target, "shape", None)
    whole = (slice(None),) * source.ndim if region is None else region
    parts = list(whole) if isinstance(whole, tuple) else [whole]
    if shape is None:
        # The target has no shape, so the region is taken to be as large as the source.
        lengths = iter(source.shape)
        slices = [one for one in parts if isinstance(one, slice)]
        if any(min(one.start or 0, one.stop or 0, one.step or 1) < 0 for one in slices):
            raise ValueError(
                f"a target without a shape needs a region without negative indices, not {region}"
            )
        shape = tuple(
            (one.start or 0) + next(lengths) * (one.step or 1) if isinstance(one, slice) else one + 1
            for one in parts
        )
    parts += [slice(None)] * (len(shape) - len(parts))
    if unlimited := _unlimited(target):
        shape = _grown(shape, unlimited, parts, source.shape)
    indices = [_indices(one, length) for one, length in zip(parts, shape, strict=True)]
    written = tuple(len(one) for one in indices if not isinstance(one, int))
    if written != source.shape:
        raise ValueError(f"the array has the shape {source.shape}, and its target {written}")
    return indices


def _unlimited(target: Any) -> list[int]:
    """Return the axes along which a variable of a netCDF file grows when it is written to."""
    with lock_of(target), borrowed_xarray.opened_target(target) as variable:
        if hasattr(variable, "get_dims"):
            return [axis for axis, one in enumerate(variable.get_dims()) if one.isunlimited()]
    return [0] if getattr(variable, "isrec", False) else []  # a record variable of SciPy's netCDF module


def _grown(
    shape: Sequence[int], unlimited: list[int], parts: list[Any], written: tuple[int, ...]
) -> tuple[int, ...]:
    """Return `shape` with its unlimited axes resized to end where the write ends.

    An axis keeps its length if the indices count from its end.
    """
    grown = list(shape)
    lengths = iter(written)
    for axis, part in enumerate(parts):
        length = 1 if isinstance(part, Integral) else next(lengths, 0)
        if axis not in unlimited:
            continue
        if not isinstance(part, slice):
            grown[axis] = max(grown[axis], int(np.max(part, initial=-1)) + 1)
        elif min(part.start or 0, part.stop or 0, part.step or 1) >= 0:
            grown[axis] = (part.start or 0) + length * (part.step or 1) if part.stop is None else part.stop
    return tuple(grown)


def _indices(part: Any, length: int) -> int | range | NDArray:
    if isinstance(part, slice):
        return range(*part.indices(length))
    return range(length)[part] if isinstance(part, Integral) else np.arange(length)[part]


def align_with_target(source: Array, target: object, region: object) -> Array:
    """Rechunk an array as `store` would before writing it to a region of a target."""
    return _by_stored_chunks(source, target, _region(source, target, region))


def _by_stored_chunks(source: Array, target: object, region: _Region) -> Array:
    """Rechunk an array so that each stored chunk of the target has a single writer.

    Two writers could overwrite each other's elements.
    """
    stored = chunking.stored_chunks(target)
    if stored is None:
        return source
    is_uneven = has_uneven_grid(target)
    if not is_uneven and not all(isinstance(size, Integral) and int(size) > 0 for size in stored):
        return source
    written = [(one, size) for one, size in zip(region, stored, strict=True) if not isinstance(one, int)]
    chunks = []
    for parts, (indices, size) in zip(source.chunks, written, strict=True):
        cuts = chunking.cuts(parts)
        if not isinstance(indices, range) or indices.step != 1:
            # Non-contiguous indices may touch any stored chunk, so a single writer handles the whole axis.
            cuts = [0, len(indices)]
        elif is_uneven:
            inner = (cut - indices.start for cut in chunking.cuts(size) if cut in indices)
            cuts = sorted({0, *inner, len(indices)})
        elif any((indices.start + cut) % size for cut in cuts[1:-1]):
            # The new chunks are about as long as the old ones, and begin where stored chunks do.
            length = max(max(parts) // size, 1) * int(size)
            cuts = sorted({0, *range(-indices.start % size, len(indices), length), len(indices)})
        chunks.append(tuple(end - start for start, end in pairwise(cuts)) or (0,))
    return source.rechunk(tuple(chunks))


@dataclass(eq=False)
class _Writer:
    """Writes the chunks of an array to a region of a target."""

    target: Any
    lock: object
    region: _Region
    #: Whether each chunk is read back and returned.
    reads: bool
    #: Whether another write may touch the same stored chunks.
    shares: bool

    def __reduce__(self) -> tuple[object, ...]:
        return _Writer, (Portable(self.target), Portable(self.lock), self.region, self.reads, self.shares)

    def writing(self, source: Array, stays_here: bool, default_engine: DefaultEngine | None) -> Array:
        """Return an array that writes `source` when it is computed."""
        target = self.target
        # A netCDF variable stores masked elements as its own missing value. Any other target without
        # masks would silently store the values hidden by the mask.
        has_masks = isinstance(target, np.ma.MaskedArray) or type(target).__module__.startswith("netCDF4")
        source = _by_stored_chunks(source if has_masks else unmasked(source, store), target, self.region)
        write = functools.partial(self._write, list(map(chunking.cuts, source.chunks)), source.dtype)
        letters = tuple(range(source.ndim))
        chunks = source.chunks if self.reads else [(1,) * len(parts) for parts in source.chunks]
        dtype = getattr(target, "dtype", source.dtype) if self.reads else np.dtype(bool)
        dtype = promised(dtype, [source]) if self.reads and has_masks else dtype
        # Write from this process unless all processes share the target. A worker would only write to its own copy.
        stays_here = stays_here or self.shares or not is_shared_store(target)
        return call_blocks(
            write,
            "store",
            [(source, letters)],
            letters,
            chunks,
            dtype,
            stays_here=stays_here,
            home=default_engine,
        )

    @functools.cached_property
    def _access(self) -> Any:
        return ZarrAccess(self.target) if is_zarr_array(self.target) else self.target

    def _write(self, cuts: list[list[int]], dtype: DType, block: Block, blocks: list[NDArray]) -> object:
        target = self._access
        spans = iter([slice(cut[index], cut[index + 1]) for cut, index in zip(cuts, block, strict=True)])
        part = tuple(one if isinstance(one, int) else _slice(one[next(spans)]) for one in self.region)
        if blocks[0].dtype != dtype:
            # The target may have been created before the width of the strings was known.
            _check_fit(blocks[0], getattr(target, "dtype", None))
        with holding(self.shares and _shared_chunks), holding(self.lock), lock_of(self.target):
            target[part] = blocks[0]
            # Unless the elements are read back, the engine gets a dummy element for each chunk.
            return target[part] if self.reads else np.zeros((1,) * len(block), bool)


def _cuts_a_chunk(target: Any, region: _Region) -> bool:
    """Whether a region of a Zarr array may cover only part of a stored chunk."""
    stored = chunking.stored_chunks(target)
    if not type(target).__module__.startswith("zarr") or stored is None:
        return False
    ranges = [range(one, one + 1) if isinstance(one, int) else one for one in region]
    if has_uneven_grid(target):
        return not all(
            isinstance(one, range) and one.step == 1 and {one.start, one.stop} <= set(cuts)
            for one, cuts in zip(ranges, chunking.stored_cuts(target), strict=True)
        )
    return any(
        not isinstance(one, range)
        or one.step != 1
        or one.start % size
        or (one.stop % size and one.stop != length)
        for one, size, length in zip(ranges, stored, target.shape, strict=True)
        if isinstance(size, int) and size > 1
    )


def _check_fit(text: NDArray, dtype: Any) -> None:
    kind = getattr(dtype, "kind", "")
    if kind in ("S", "U") and not np.array_equal(text.astype(dtype), text.astype(kind)):
        raise ValueError(
            f"the text turned out to be {text.dtype}, which does not fit into the target's {dtype}; "
            "give it a width first, by x.astype('U20') for example"
        )


def _slice(indices: range | NDArray) -> slice | NDArray:
    if not isinstance(indices, range):
        return indices
    # A range with a negative step may have `stop == -1`, but in a slice, -1 means the last element.
    stop = indices.stop if indices.stop >= 0 else None
    return slice(indices.start, stop, None if indices.step == 1 else indices.step)


def to_npy_stack(dirname: str | os.PathLike[str], x: Array, axis: int = 0) -> None:
    """Write an array as a directory of ``.npy`` files, one for each chunk along an axis. Dask can read it, too.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     da.to_npy_stack(directory, da.arange(4, chunks=2))
    ...     da.from_npy_stack(directory).compute()
    array([0, 1, 2, 3])
    """
    directory = Path(dirname)
    directory.mkdir(parents=True, exist_ok=True)
    x = unmasked(x, to_npy_stack).rechunk(
        tuple(parts if one == axis else -1 for one, parts in enumerate(x.chunks))
    )
    for number in range(x.npartitions):
        if paths.is_held_open(old := directory / f"{number}.npy"):
            raise PermissionError(
                f"{old} is open or mapped into memory, so Windows cannot replace it; nothing was changed. Write to "
                "another directory, or read this one with from_npy_stack(..., mmap_mode=None)"
            )
    # Dask defines the name and the content of this file.
    (directory / "info").write_bytes(pickle.dumps({"chunks": x.chunks, "dtype": x.dtype, "axis": axis}))
    letters = tuple(range(x.ndim))

    def write(block: Block, blocks: list[NDArray]) -> object:
        # Write a new file and rename it, because the array may be reading from the files that it replaces. On
        # Unix, a memory-mapped file stays readable after another file replaces it.
        with (unfinished := directory / f"{block[axis]}.npy.new").open("wb") as file:
            np.save(file, blocks[0])
        files.replace(unfinished, directory / f"{block[axis]}.npy")
        return np.zeros((1,) * len(block), bool)

    ones = [(1,) * len(parts) for parts in x.chunks]
    dtype = np.dtype(bool)
    call_blocks(write, "to_npy_stack", [(x, letters)], letters, ones, dtype, stays_here=True).compute()


def from_npy_stack(dirname: str | os.PathLike[str], mmap_mode: Any = "r") -> Array:
    """Read a directory that :func:`to_npy_stack` or dask has written. Files are mapped into memory.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     da.to_npy_stack(directory, da.arange(4, chunks=2))
    ...     da.from_npy_stack(directory, mmap_mode=None).chunks
    ((2, 2),)
    """
    directory = Path(dirname)
    with (directory / "info").open("rb") as file:
        info = _InfoUnpickler(file).load()
    chunks = info["chunks"]
    axis = info["axis"]
    dtype = info["dtype"]
    parts = []
    for number, length in enumerate(chunks[axis]):
        own = tuple((length,) if one == axis else lengths for one, lengths in enumerate(chunks))
        elements = np.load(directory / f"{number}.npy", mmap_mode=mmap_mode)
        parts.append(creation.from_array(elements, own, copy=False))
    return shapes.concatenate(parts, axis) if parts else creation.from_array(np.empty((0,), dtype))


class _InfoUnpickler(pickle.Unpickler):
    """Unpickles the description of a stack: numbers, text and a dtype, but nothing that could run code."""

    def find_class(self, module: str, name: str) -> object:
        if (module.split(".", maxsplit=1)[0], name) in (("numpy", "dtype"), ("numpy", "scalar")):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"the description of a stack must not contain {module}.{name}")
