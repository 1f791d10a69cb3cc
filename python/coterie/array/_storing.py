"""Writing arrays to files and other targets, and reading them from files."""

from __future__ import annotations

import pickle
import threading
from itertools import pairwise
from numbers import Integral
from pathlib import Path
from typing import Any

import numpy as np

from coterie.array import _chunks, _creation as creation, _running as running, _shapes as shapes
from coterie.array._base import Array
from coterie.array._blocks import call_blocks
from coterie.array._deferred import is_masked, refuse_mask
from coterie.array._sources import holding, lock_of

__all__ = ["from_npy_stack", "store", "to_npy_stack"]


def store(
    sources: Any,
    targets: Any,
    lock: Any = True,
    regions: Any = None,
    compute: bool = True,
    return_stored: bool = False,
    **settings: Any,
) -> Any:
    """Write arrays chunk by chunk to targets that support assignment: HDF5, Zarr, memory maps.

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
        Whether to return arrays that read what was written.
    **settings
        Settings of :func:`coterie.array.compute`.

    Examples
    --------
    >>> import numpy as np
    >>> target = np.zeros(4)
    >>> da.store(da.ones(4, chunks=2), target)
    >>> target
    array([1., 1., 1., 1.])
    """
    if isinstance(sources, Array):
        sources, targets = [sources], [targets]
    sources, targets = list(sources), list(targets)
    if not all(isinstance(source, Array) for source in sources):
        raise ValueError("all sources must be chunked arrays")
    if len(sources) != len(targets):
        raise ValueError(f"there are {len(sources)} sources, but {len(targets)} targets")
    places = list(regions) if isinstance(regions, list) else [regions] * len(sources)
    if len(places) != len(sources):
        raise ValueError(f"there are {len(sources)} sources, but {len(places)} regions")
    held = threading.Lock() if lock is True else lock
    written = tuple(
        _written(source, target, _region(source, target, region), held, return_stored and not compute)
        for source, target, region in zip(sources, targets, places, strict=True)
    )
    if compute:
        running.compute(*written, **settings)
        if not return_stored:
            return None
        written = tuple(
            creation.from_array(target, lock=lock)[... if region is None else region].rechunk(source.chunks)
            for source, target, region in zip(sources, targets, places, strict=True)
        )
    return written[0] if len(written) == 1 else written


def _region(source: Array, target: Any, region: Any) -> list[Any]:
    """Return the indices of the target to write to: a range or an array for each axis of the source."""
    shape = getattr(target, "shape", None)
    parts = (
        [slice(None)] * source.ndim
        if region is None
        else list(region)
        if isinstance(region, tuple)
        else [region]
    )
    if shape is None:
        # This target does not tell how long it is. What is written there is as long as the source.
        lengths = iter(source.shape)
        if any(
            isinstance(one, slice) and min(one.start or 0, one.stop or 0, one.step or 1) < 0 for one in parts
        ):
            raise ValueError(
                f"a target without a shape needs a region without negative indices, not {region}"
            )
        shape = tuple(
            (one.start or 0) + next(lengths) * (one.step or 1) if isinstance(one, slice) else one + 1
            for one in parts
        )
    parts += [slice(None)] * (len(shape) - len(parts))
    found = [_places(one, length) for one, length in zip(parts, shape, strict=True)]
    written = tuple(len(one) for one in found if not isinstance(one, int))
    if written != source.shape:
        raise ValueError(f"the array has the shape {source.shape}, and its target {written}")
    return found


def _places(part: Any, length: int) -> Any:
    if isinstance(part, slice):
        return range(*part.indices(length))
    return range(length)[part] if isinstance(part, Integral) else np.arange(length)[part]


def _by_stored_chunks(source: Array, target: Any, region: list[Any]) -> Array:
    """Divide an array so that each chunk of the target has a single writer: two could lose what the other one wrote."""
    stored = getattr(target, "shards", None) or getattr(target, "chunks", None)
    if not isinstance(stored, tuple) or not all(
        isinstance(size, Integral) and int(size) > 0 for size in stored
    ):
        return source
    written = [
        (places, size) for places, size in zip(region, stored, strict=True) if not isinstance(places, int)
    ]
    chunks = []
    for parts, (places, size) in zip(source.chunks, written, strict=True):
        cuts = _chunks.cuts(parts)
        if not isinstance(places, range) or places.step != 1:
            cuts = [0, len(places)]
        elif any((places.start + cut) % size for cut in cuts[1:-1]):
            length = max(max(parts) // size, 1) * int(size)
            cuts = sorted({0, *range(-places.start % size, len(places), length), len(places)})
        chunks.append(tuple(end - start for start, end in pairwise(cuts)) or (0,))
    return source.rechunk(tuple(chunks))


def _written(source: Array, target: Any, region: list[Any], lock: Any, reads: bool) -> Array:
    if is_masked(source) and not isinstance(target, np.ma.MaskedArray) and not _knows_masks(target):
        raise refuse_mask(store)
    source = _by_stored_chunks(source, target, region)
    cuts = [_chunks.cuts(parts) for parts in source.chunks]

    def write(block: tuple[int, ...], blocks: list[Any]) -> Any:
        spans = iter([slice(cut[place], cut[place + 1]) for cut, place in zip(cuts, block, strict=True)])
        part = tuple(one if isinstance(one, int) else _slice(one[next(spans)]) for one in region)
        with holding(lock), lock_of(target):
            target[part] = blocks[0]
            return target[part] if reads else np.zeros((1,) * len(block), bool)

    letters = tuple(range(source.ndim))
    chunks = source.chunks if reads else [(1,) * len(parts) for parts in source.chunks]
    dtype = getattr(target, "dtype", source.dtype) if reads else np.dtype(bool)
    return call_blocks(write, "store", [(source, letters)], letters, chunks, dtype)


def _knows_masks(target: Any) -> bool:
    """Whether a target writes its own missing value for masked elements, as variables of netCDF files do."""
    return type(target).__module__.startswith("netCDF4")


def _slice(places: Any) -> Any:
    if not isinstance(places, range):
        return places
    # After its last element, a range with a negative step may stop at -1, which would count from the end.
    stop = places.stop if places.stop >= 0 else None
    return slice(places.start, stop, None if places.step == 1 else places.step)


def to_npy_stack(dirname: Any, x: Array, axis: int = 0) -> None:
    """Write an array as a folder of ``.npy`` files, one for each chunk along an axis. Dask can read it, too.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     da.to_npy_stack(folder, da.arange(4, chunks=2))
    ...     da.from_npy_stack(folder).compute()
    array([0, 1, 2, 3])
    """
    folder = Path(dirname)
    folder.mkdir(parents=True, exist_ok=True)
    x = x.rechunk(tuple(parts if place == axis else -1 for place, parts in enumerate(x.chunks)))
    with (folder / "info").open("wb") as file:
        pickle.dump({"chunks": x.chunks, "dtype": x.dtype, "axis": axis}, file)
    letters = tuple(range(x.ndim))

    def write(block: tuple[int, ...], blocks: list[Any]) -> Any:
        np.save(folder / f"{block[axis]}.npy", blocks[0])
        return np.zeros((1,) * len(block), bool)

    ones = [(1,) * len(parts) for parts in x.chunks]
    call_blocks(write, "to_npy_stack", [(x, letters)], letters, ones, np.dtype(bool)).compute()


def from_npy_stack(dirname: Any, mmap_mode: Any = "r") -> Array:
    """Read a folder that :func:`to_npy_stack` or dask has written. Files are mapped into memory.

    >>> da.from_npy_stack("there-is-none")
    Traceback (most recent call last):
    FileNotFoundError: [Errno 2] No such file or directory: 'there-is-none/info'
    """
    folder = Path(dirname)
    with (folder / "info").open("rb") as file:
        info = _Facts(file).load()
    chunks, axis, dtype = info["chunks"], info["axis"], info["dtype"]
    parts = [
        creation.from_array(
            np.load(folder / f"{place}.npy", mmap_mode=mmap_mode),
            tuple((length,) if one == axis else lengths for one, lengths in enumerate(chunks)),
        )
        for place, length in enumerate(chunks[axis])
    ]
    return shapes.concatenate(parts, axis) if parts else creation.from_array(np.empty((0,), dtype))


class _Facts(pickle.Unpickler):
    """Unpickles the description of a stack: numbers, text and a dtype, but nothing that could run code."""

    def find_class(self, module: str, name: str) -> Any:
        if (module.split(".", maxsplit=1)[0], name) in (("numpy", "dtype"), ("numpy", "scalar")):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"the description of a stack must not contain {module}.{name}")
