"""Indexing: selecting, replacing and finding elements."""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Iterable, Sequence
from itertools import pairwise
from numbers import Integral
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls, chunking, result_chunks
from coterie.array._core.base import (
    Array,
    from_node,
    is_same,
    is_unresolved,
    known_shape,
    map_arrays,
    with_chunks,
)
from coterie.array._core.calls import node
from coterie.array._core.memory import from_numpy
from coterie.array._core.resolver import Resolver, Unresolved
from coterie.array._core.selection import apply_mask, selection_of
from coterie.array._core.types import ArrayLike, ChunksLike, NDArray, ViewAxis
from coterie.array._core.unresolved import AwaitsElements, AwaitsLengths, Part, promise
from coterie.array._routines import creation, elementwise
from coterie.array._routines.arguments import axes_of, key_along, template_of
from coterie.array._routines.shapes import atleast_1d, moveaxis, stack, view_of, with_axis
from coterie.array._runtime import foreign, running
from coterie.array._runtime.dispatch import dispatch, ignores_unit, like, push_down
from coterie.array._runtime.inference import describe

__all__ = [
    "argwhere", "compress", "extract", "flatnonzero", "nonzero", "ravel_multi_index", "shuffle", "take",
    "tril_indices", "tril_indices_from", "triu_indices", "triu_indices_from", "unravel_index",
]  # fmt: skip


def _each_axis(key: object, ndim: int) -> list[Any]:
    """Return the parts of an index, with the ellipsis written out as slices; None stands for a new axis."""
    parts: list[Any] = list(key) if isinstance(key, tuple) else [key]
    if _are_basic(parts) and len(parts) <= ndim:
        return parts + [slice(None)] * (ndim - len(parts))
    # Copy index arrays and lists, because the caller may change them before the result is computed.
    parts = [
        # An empty list would become an array of floats, which is not a valid index.
        np.array(part, np.intp if type(part) in (list, tuple, range) and not part else None)
        if isinstance(part, (list, tuple, range, bool, np.bool_, np.ndarray))
        or (hasattr(part, "__array__") and not isinstance(part, (Array, np.generic)))
        else part
        for part in parts
    ]
    used = sum(part.ndim if _is_mask(part) else 1 for part in parts if part is not None and part is not ...)
    if used > ndim:
        raise IndexError(f"too many indices for array: array is {ndim}-dimensional, but {used} were indexed")
    ellipses = [position for position, part in enumerate(parts) if part is Ellipsis]
    if len(ellipses) > 1:
        raise IndexError("an index can only have a single ellipsis ('...')")
    position = ellipses[0] if ellipses else len(parts)
    parts[position : position + len(ellipses)] = [slice(None)] * (ndim - used)
    return parts


def _are_basic(parts: list[Any]) -> bool:
    """Whether an index has only integers and slices, as most have. It then need not be searched for arrays."""
    return {int, slice}.issuperset(map(type, parts))


def _is_mask(part: object) -> bool:
    return isinstance(part, (Array, np.ndarray)) and part.dtype.kind == "b"


def _is_advanced(part: object) -> bool:
    """Whether a part is an integer or an array. NumPy treats both as advanced indices if an array is present."""
    return part is not None and not isinstance(part, slice)


def _is_whole(part: object) -> bool:
    return isinstance(part, slice) and part == slice(None)


def _is_everything(part: object, length: int) -> bool:
    if not isinstance(part, slice) or math.isnan(length):
        return _is_whole(part)
    return part.indices(length) == (0, length, 1)


def _is_field(key: object) -> bool:
    names = key if isinstance(key, list) else [key]
    return bool(names) and all(isinstance(name, str) for name in names)


def _checked_index(part: Any, axis: int, length: int) -> int:
    try:
        index = operator.index(part)
    except TypeError:
        raise IndexError(
            "only integers, slices (`:`), ellipsis (`...`), None and arrays of integers or booleans are valid "
            f"indices, not {part!r}"
        ) from None
    if not -length <= index < length:
        raise IndexError(f"index {index} is out of bounds for axis {axis} with size {length}")
    return index % length


def _checked_indices(part: NDArray, axis: int, length: int) -> NDArray:
    if not part.size:
        return np.empty(part.shape, np.int64)
    if part.dtype.kind not in "iu":
        raise IndexError(f"arrays used as indices must be of integer (or boolean) type, and not {part.dtype}")
    if (wrong := part[(part < -length) | (part >= length)]).size:
        raise IndexError(f"index {wrong.flat[0]} is out of bounds for axis {axis} with size {length}")
    # Convert before adding `length`, which may not fit the dtype of the indices.
    indices = part.astype(np.int64)
    return np.where(indices < 0, indices + length, indices)


def get(x: Array, key: object) -> Array:
    """Return the elements that an index selects, as NumPy does."""
    if _is_field(key):
        return _field(x, key)
    parts = _each_axis(key, x.ndim)
    if (dots := _separator(key, parts)) is None:
        return _get_parts(x, parts)
    # The ellipsis covers no axes, but still separates the index arrays. Replace it by a new axis, which
    # separates them too, and remove that axis afterwards.
    result = get(x, (*parts[:dots], None, *parts[dots:]))
    axis = result.ndim - 1 - sum(not _is_advanced(part) for part in parts[dots:])
    return result[key_along(axis, 0)]


def _separator(key: object, parts: list[Any]) -> int | None:
    """Return the position of an ellipsis that stands for no axis, but separates index arrays.

    Like any other ellipsis between index arrays, it moves the axes of those arrays to the front.
    """
    # `parts` is shorter than `key` only if an ellipsis has expanded to zero slices.
    if not isinstance(key, tuple) or len(parts) >= len(key) or not any(map(np.ndim, parts)):
        return None
    dots = next(position for position, part in enumerate(key) if part is Ellipsis)
    return dots if any(map(_is_advanced, parts[:dots])) and any(map(_is_advanced, parts[dots:])) else None


def _get_parts(x: Array, parts: list[Any]) -> Array:
    is_basic = _are_basic(parts)
    if not is_basic and any(_is_mask(part) and not part.ndim for part in parts):
        return _get_by_flag(x, parts)
    if len(parts) == x.ndim and all(map(_is_everything, parts, x.shape)):
        return x  # as in dask; NumPy returns a view
    if x.dtype.hasobject:
        # NumPy selects the objects later. To find the result's shape now, apply the index to an integer array.
        unresolved = AwaitsElements(_elements, [x, parts], {})
        return describe(unresolved, _same_shape, [x, *_placeholders(parts)], {}, np.empty(0, x.dtype))
    if is_unresolved(x) or (not is_basic and any(isinstance(part, Array) for part in parts)):
        return _get_lazy(x, parts)
    return _pick(x, parts, advanced_first=False)


def _field(x: Array, key: Any) -> Array:
    """Select one field of a structured array, or several fields if `key` is a list of names."""
    one = np.zeros(1, x.dtype)[key]  # raises NumPy's error if there is no such field
    chunks = (*x.chunks, *((length,) for length in one.shape[1:]))
    if x.dtype.hasobject:
        return promise(AwaitsElements(operator.getitem, [x, key], {}), chunks, one.dtype)
    if is_unresolved(x):
        pushed = push_down(_field, [x], {"key": key})
        return dispatch(operator.getitem, x, key) if pushed is None else pushed
    read = operator.itemgetter(key)
    if one.ndim > 1:
        # A field that is itself an array adds axes, so reading it is not elementwise.
        return calls.whole(read, f"x[{key!r}]", [x], chunks, one.dtype)
    return elementwise.mapped(read, f"x[{key!r}]", [x], one.dtype)


def _get_by_flag(x: Array, parts: list[Any]) -> Array:
    """Return the elements for an index with scalar booleans, each of which masks a new axis of length one."""
    axes: list[slice | None] = []
    for part in parts:
        if _is_mask(part) and not part.ndim:
            axes.append(None)
        elif part is not None:
            count = part.ndim if _is_mask(part) else 1
            axes += [slice(None)] * count
    inner = [part.reshape(1) if _is_mask(part) and not part.ndim else part for part in parts]
    return get(get(x, tuple(axes)), tuple(inner))


def _elements(x: NDArray, parts: list[Any]) -> NDArray:
    # Add an ellipsis, so that NumPy returns an array even if the index selects a single object.
    return np.asarray(x)[(*parts, ...)]


def _get_lazy(x: Array, parts: list[Any]) -> Array:
    """Return the elements that an index selects if the array or the index is not known yet."""
    selection = selection_of(x)
    lazy = [position for position, part in enumerate(parts) if isinstance(part, Array)]
    has_mask = any(_is_mask(parts[position]) for position in lazy)
    if lazy == [0] and has_mask and all(map(_is_whole, parts[1:])):
        if (picked := _get_masked(x, parts[0])) is not None:
            return picked
    elif selection is not None and not lazy and parts and _is_whole(parts[0]):
        # With two or more index arrays or integers, NumPy may reorder the axes, which would move the masked axis.
        if sum(map(_is_advanced, parts)) < 2:
            # The index leaves the masked axis alone, so it can be applied before the mask, which stays lazy.
            values = get(selection.values, tuple(parts))
            return apply_mask(values, selection.mask, (x.chunks[0], *values.chunks[1:]))
    elif not has_mask and not is_unresolved([x, parts]):
        name = "x[places]"
        arrays = [x, *(parts[position] for position in lazy)]
        if len(parts) == x.ndim == 1 and x.size <= calls.PIECE and parts[0].ndim:
            # `x` is short, so each block of indices gets all of `x`. The indices then need not all be in memory.
            key = parts[0]
            axes = range(parts[0].ndim)
            return calls.in_pieces(operator.getitem, name, arrays, [[None], axes], axes, key.chunks, x.dtype)
        filled = template_of(tuple(parts))
        chunks = list(_same_shape(x, *parts).chunks)
        if sum(map(_is_advanced, parts)) == 1:
            # If there is only one index array, the result uses its chunks for the corresponding axes.
            chunks[lazy[0] : lazy[0] + arrays[1].ndim] = arrays[1].chunks
        # Lazy indices may select any element, so pass the whole array to NumPy.
        return calls.whole(lambda x, *indices: x[filled(indices)], name, arrays, tuple(chunks), x.dtype)
    # Compute the index arrays first, so that only the selected elements of `x` need to be computed.
    selected = AwaitsLengths(lambda x, parts: get(x, tuple(parts)), [x], {}, values=parts)
    return describe(selected, _same_shape, [x, *_placeholders(parts)], {})


def _get_masked(x: Array, mask: Array) -> Array | None:
    """Return the elements that a lazy mask over the leading axes selects; None if `x` or `mask` is unresolved."""
    inner = selection_of(mask)
    outer = selection_of(x)
    if inner and outer and inner.values.ndim == 1 and is_same(inner.mask, outer.mask):
        # Two successive masks combine into a single mask.
        return apply_mask(outer.values, outer.mask & inner.values, x.chunks)
    if is_unresolved([x, mask]):
        return None
    _check_mask(x, mask)
    blocks = math.prod(x.numblocks[: mask.ndim])
    if mask.ndim > 1:
        # `Filtered` selects along the first axis only, so the masked axes are merged into one.
        x = x.reshape(-1, *x.shape[mask.ndim :])
        mask = mask.reshape(-1)
    return apply_mask(x, mask, ((np.nan,) * blocks, *x.chunks[1:]))


def _check_mask(x: Array, mask: Array) -> None:
    if mask.shape != x.shape[: mask.ndim]:
        raise IndexError(
            f"boolean index of shape {mask.shape} did not match indexed array of shape {x.shape}"
        )


def _placeholders(parts: list[Any]) -> list[Any]:
    """Return an index that is only good for finding the result's shape: each mask becomes dummy index arrays."""
    key: list[Any] = []
    for part in parts:
        if _is_mask(part):
            counted = np.nan if isinstance(part, Array) else int(np.count_nonzero(part))
            key += [promise(Unresolved(), [(counted,)], int)] * part.ndim
        else:
            key.append(0 if isinstance(part, Integral) else part)
    return key


def _same_shape(x: Array, *parts: Any, advanced_first: bool = False) -> Array:
    """Return an array with the shape that an index gives, which does not depend on the values of its arrays."""
    zeros = [np.zeros(part.shape, int) if isinstance(part, (Array, np.ndarray)) else part for part in parts]
    return _pick(x, zeros, advanced_first)


def _pick(x: Array, parts: list[Any], advanced_first: bool) -> Array:
    """Return the view that `parts` selects; each axis has an integer, a slice or an index array.

    Several index arrays are combined point by point. With `advanced_first`, their axes always come first.
    """
    parts = _without_masks(parts, x)
    # As in NumPy, integers count as index arrays if the key also has an array. This affects the axis order.
    has_array = not _are_basic(parts) and any(isinstance(part, np.ndarray) and part.ndim for part in parts)
    tables: dict[int, NDArray] = {}
    chunks: list[tuple[int, ...]] = []
    axes: list[ViewAxis] = []
    positions: list[int] = []  # the positions of index arrays in the key
    for position, part in enumerate(parts):
        axis = len(axes)
        if part is None:
            chunks.append((1,))
        elif isinstance(part, slice):
            chosen = range(*part.indices(x.shape[axis]))
            source_chunks = x.chunks[axis]
            # Start an empty slice at 0, because its own start may lie outside of the axis.
            axes.append((len(chunks), chosen.start if chosen else 0, chosen.step))
            chunks.append(
                source_chunks if part == slice(None) else result_chunks.selected(source_chunks, chosen)
            )
        elif has_array:
            tables[axis] = _checked_indices(np.asarray(part), axis, x.shape[axis])
            positions.append(position)
            axes.append(0)  # replaced below
        else:
            axes.append(_checked_index(part, axis, x.shape[axis]))
    if not tables:
        return view_of(x, axes, chunks)
    common_shape = np.broadcast_shapes(*(table.shape for table in tables.values()))
    grid: list[tuple[int, ...]] = [(length,) for length in common_shape]
    # As in NumPy, if a slice separates the index arrays, their axes come first in the result.
    is_separated = advanced_first or any(after - before > 1 for before, after in pairwise(positions))
    first = 0 if is_separated else positions[0]
    before = chunks[:first]
    after = chunks[first:]
    if len(grid) > 1 and (own := _own_axes(tables, len(grid))) is not None:
        # No broadcasting is needed, because each index array varies along only one axis, as with np.ix_().
        axes = [_shifted(one, first, len(grid)) for one in axes]
        for axis, table in tables.items():
            axes[axis], parts_along = _outer(table.reshape(-1), first + own[axis], x.chunks[axis])
            grid[own[axis]] = parts_along if table.size > 1 else grid[own[axis]]
        return view_of(x, axes, [*before, *grid, *after])
    # Put all selected points on one new axis, which shifts the later axes by one. That axis is reshaped below.
    axes = [_shifted(one, first, 1) for one in axes]
    for axis, table in tables.items():
        axes[axis] = (first, np.ascontiguousarray(np.broadcast_to(table, common_shape)).reshape(-1))
    source = max(tables, key=lambda axis: tables[axis].ndim)
    count = math.prod(common_shape)
    is_unmoved = count == x.shape[source] and np.array_equal(tables[source], np.arange(count))
    points = x.chunks[source] if is_unmoved else result_chunks.taken(x.chunks[source], count)
    if advanced_first:
        points = chunking.uniform(count, max(math.prod(max(x.chunks[axis]) for axis in tables), 1))
    view = view_of(x, axes, [*before, points, *after])
    chunks = [*before, *result_chunks.reshaped((points,), common_shape), *after]
    return view if len(grid) == 1 else from_node(node(view).reshape(list(map(sum, chunks))), chunks, x.dtype)


def _shifted(axis: ViewAxis, first: int, count: int) -> ViewAxis:
    """Return an axis of a view after `count` axes were inserted into the result at `first`."""
    if isinstance(axis, int) or len(axis) != 3:
        return axis
    along, start, step = axis
    return along + count * (along >= first), start, step


def _own_axes(tables: dict[int, NDArray], ndim: int) -> dict[int, int] | None:
    """Return the one broadcast axis along which each index array varies, or None if an array varies along several."""
    varying = {
        axis: [along for along, length in enumerate(table.shape, ndim - table.ndim) if length != 1]
        for axis, table in tables.items()
    }
    if any(len(along) > 1 for along in varying.values()) or not all(table.size for table in tables.values()):
        return None
    return {axis: along[0] if along else 0 for axis, along in varying.items()}


def _outer(table: NDArray, along: int, parts: tuple[int, ...]) -> tuple[ViewAxis, tuple[int, ...]]:
    """Return the `ViewAxis` that takes the indices `table` along result axis `along`, and its chunks."""
    start = int(table[0])
    if len(table) == 1:
        return start, (1,)
    # When a key has two lists, xarray converts the slices in that key to index arrays. Convert them back to
    # slices to preserve the chunks.
    step = int(table[1]) - start
    if step and (np.diff(table) == step).all():
        return (along, start, step), result_chunks.selected(parts, range(start, int(table[-1]) + step, step))
    return (along, np.ascontiguousarray(table)), result_chunks.taken(parts, len(table))


def _without_masks(parts: list[Any], x: Array) -> list[Any]:
    """Replace each NumPy mask in an index by the index arrays of its true elements."""
    if _are_basic(parts):
        return parts
    plain: list[Any] = []
    axis = 0
    for part in parts:
        is_mask = _is_mask(part)
        if is_mask and part.shape != x.shape[axis : axis + part.ndim]:
            raise IndexError(
                f"boolean index of shape {part.shape} did not match axes {axis} and on of an array of shape {x.shape}"
            )
        plain += part.nonzero() if is_mask else [part]
        axis += part.ndim if is_mask else part is not None
    return plain


class Points:
    """The implementation of `Array.vindex`: index arrays are combined point by point, their axes first."""

    def __init__(self, array: Array) -> None:
        self._array = array

    def __getitem__(self, key: object) -> Array:
        parts = _each_axis(map_arrays(calls.unmasked, foreign.admit_all(key)), self._array.ndim)
        if any(part is None for part in parts):
            raise IndexError("vindex does not support new axes (None)")
        if len(parts) == 1 and isinstance(parts[0], Array):
            return self._array[parts[0]]  # there are no axes to move
        if is_unresolved(self._array) or any(isinstance(part, Array) for part in parts):
            call = AwaitsLengths(lambda x, parts: Points(x)[tuple(parts)], [self._array], {}, values=parts)
            return describe(call, _same_shape, [self._array, *_placeholders(parts)], {"advanced_first": True})
        parts = [np.asarray(part) if isinstance(part, Integral) else part for part in parts]
        if not any(isinstance(part, np.ndarray) for part in parts):
            raise IndexError(
                "vindex needs an array of indices for at least one axis; use x[...] if all are slices"
            )
        return _pick(self._array, parts, advanced_first=True)

    def __repr__(self) -> str:
        return f"<vindex of {self._array!r}>"


class Blocks:
    """The implementation of `Array.blocks`, which selects whole chunks by their indices."""

    def __init__(self, array: Array) -> None:
        self._array = array
        #: The number of chunks along each axis, and in total.
        self.shape = array.numblocks
        self.size = array.npartitions

    def ravel(self) -> list[Array]:
        """Return each chunk as an array."""
        return [self[block] for block in np.ndindex(self.shape)]

    def __getitem__(self, key: object) -> Array:
        x = self._array
        chosen = [
            list(range(len(lengths))[part])
            if isinstance(part, slice)
            else [_checked_index(one, axis, len(lengths)) for one in np.atleast_1d(part)]
            for axis, (part, lengths) in enumerate(zip(_each_axis(key, x.ndim), x.chunks, strict=True))
        ]
        chunks = [
            tuple(lengths[number] for number in numbers) or (0,)
            for numbers, lengths in zip(chosen, x.chunks, strict=True)
        ]
        if math.isnan(x.size):
            # The chunk boundaries are known only after the lengths have been computed.
            return promise(AwaitsLengths(_blocks_of, [x, x.numblocks, key], {}), chunks, x.dtype)
        # Index one axis at a time, because several index arrays in one key would be combined point by point.
        for axis, numbers in enumerate(chosen):
            cuts = chunking.cuts(self._array.chunks[axis])
            # Select consecutive chunks with a slice, which avoids building an index array.
            if numbers and numbers == list(range(numbers[0], numbers[-1] + 1)):
                x = x[key_along(axis, slice(cuts[numbers[0]], cuts[numbers[-1] + 1]))]
            else:
                ranges = [np.arange(cuts[number], cuts[number + 1]) for number in numbers]
                x = x[key_along(axis, np.concatenate(ranges) if ranges else slice(0, 0))]
        return with_chunks(x, tuple(chunks))

    def __repr__(self) -> str:
        return f"<blocks of shape {self.shape} of {self._array!r}>"


def _blocks_of(x: Array, counts: tuple[int, ...], key: object) -> Array:
    return Blocks(with_chunks(x, chunking.with_counts(x.chunks, counts)))[key]


def put(x: Array, key: object, value: object) -> Array:
    """Return the array with the selected elements replaced by `value`."""
    if x.dtype.hasobject:  # in an object array, a list may be a single element
        return promise(AwaitsElements(_assigned, [x, value, key], {}), x.chunks, x.dtype)
    if _is_field(key):
        return _put_field(x, key, value)
    parts = _each_axis(key, x.ndim)
    if isinstance(value, np.generic) and not any(isinstance(part, (Array, np.ndarray)) for part in parts):
        np.empty(1, x.dtype)[:] = value  # without an index array, NumPy refuses some scalars that do not fit
    # Convert Python numbers directly to the dtype, so that NumPy raises an error if they do not fit.
    given = value if isinstance(value, (Array, np.ndarray)) else np.asarray(value, x.dtype)
    value = elementwise.astype(elementwise.asarray(given), x.dtype)
    is_one_mask = parts and _is_mask(parts[0]) and all(map(_is_whole, parts[1:]))
    if is_one_mask and (result := _put_masked(x, elementwise.asarray(parts[0]), value)) is not None:
        return result
    if is_unresolved([x, parts, value]):
        return promise(AwaitsLengths(_assigned, [x, value, tuple(parts)], {}), x.chunks, x.dtype)
    arrays = [part for part in parts if isinstance(part, Array)]
    if (dots := _separator(key, parts)) is not None:
        parts.insert(dots, Ellipsis)
    elif not arrays and not any(_is_mask(part) and not part.ndim for part in parts):
        plain = _without_masks(parts, x)
        tables = [part for part in plain if isinstance(part, np.ndarray) and part.ndim]
        if not tables or (len(tables) == 1 and tables[0].ndim == 1):
            return _overlaid(x, plain, value)
    filled = template_of(tuple(parts))

    def assign(block: NDArray, value: NDArray, *indices: NDArray) -> NDArray:
        return _assigned(block, value, filled(indices))

    # The engine has no expression for other indices, so NumPy assigns to a copy of the whole array.
    return calls.whole(assign, "x[places] = value", [x, value, *arrays], x.chunks, x.dtype)


def _put_field(x: Array, key: Any, value: object) -> Array:
    value = elementwise.asarray(value)
    if is_unresolved([x, value]):
        return promise(AwaitsLengths(_assigned, [x, value, key], {}), x.chunks, x.dtype)
    assign = functools.partial(_assigned, key=key)
    name = f"x[{key!r}] = value"
    if np.zeros(1, x.dtype)[key].ndim > 1:
        return calls.whole(assign, name, [x, value], x.chunks, x.dtype)
    return elementwise.updated(assign, name, x, value)


def _put_masked(x: Array, mask: Array, value: Array) -> Array | None:
    """Express ``x[mask] = value`` as a `where`, which the engine can fuse; return None if that is not possible.

    It is possible for a single value, and for values that the same mask has selected, as in ``x[m] *= 2``.
    """
    if is_unresolved([x, mask]):
        if value.ndim or x.ndim != mask.ndim:
            return None
        return push_down(elementwise.where, [mask, value, x], {})
    _check_mask(x, mask)
    if chosen := selection_of(value):
        inner = x.shape[mask.ndim :]
        if chosen.values.shape != (mask.size, *inner) or not is_same(chosen.mask, mask.reshape(-1)):
            return None
        value = chosen.values.reshape(x.shape)
    elif value.ndim or is_unresolved(value):
        return None
    return _replaced(mask[(..., *(None,) * (x.ndim - mask.ndim))], value, x)


def _replaced(mask: Array, value: Array, x: Array) -> Array:
    # where() returns native byte order, but `x` must keep its own.
    return from_node(node(elementwise.astype(elementwise.where(mask, value, x), x.dtype)), x.chunks, x.dtype)


def _assigned(x: Any, value: Any, key: Any) -> Any:
    changed = x.copy() if isinstance(x, Array) else np.array(x)
    changed[key] = value
    return changed


def _overlaid(x: Array, parts: Sequence[Any], value: Array) -> Array:
    """Replace elements at an integer or a slice for each axis; one axis may have an index array instead."""
    chosen: list[Any] = []  # for each axis, the indices of the replaced elements
    indexed = [part for part in parts if part is not None]
    for axis, (part, length) in enumerate(zip(indexed, x.shape, strict=True)):
        if isinstance(part, slice):
            chosen.append(range(*part.indices(length)))
        elif isinstance(part, np.ndarray) and part.ndim:
            chosen.append(_checked_indices(part, axis, length))
        else:
            index = _checked_index(part, axis, length)
            chosen.append(range(index, index + 1))
    wanted = _same_shape(x, *parts).shape
    # NumPy accepts a value with additional leading axes of length one.
    while value.ndim > len(wanted) and value.shape[0] == 1:
        value = value[0]
    lengths = zip(reversed(value.shape), reversed(wanted), strict=False)
    fits = value.ndim <= len(wanted) and all(old in (1, new) for old, new in lengths)
    # If a list selects nothing, NumPy accepts a value with any number of empty rows.
    if not fits and not (wanted == value.shape[-1:] == (0,) and any(map(np.ndim, parts))):
        raise ValueError(f"could not broadcast input array from shape {value.shape} into shape {wanted}")
    if 0 in wanted:
        return x
    box = _in_order(elementwise.broadcast(value, wanted), parts).reshape([len(indices) for indices in chosen])
    if all(isinstance(indices, range) and indices.step == 1 for indices in chosen):
        # Where the parts of an assembled array overlap, the last part wins.
        layers = [([0] * x.ndim, node(x)), ([indices.start for indices in chosen], box)]
        return from_node(ArrayNode.assemble(layers, list(x.shape)), x.chunks, x.dtype)
    # For each element of `x`, find the element of `value` that replaces it. Also build a mask of the replaced elements.
    axes = []
    masks = []
    for axis, (indices, length) in enumerate(zip(chosen, x.shape, strict=True)):
        sources = np.full(length, -1)
        # If an index is repeated, its last value wins, as in NumPy.
        sources[np.asarray(indices)] = np.arange(len(indices))
        axes.append((axis, np.maximum(sources, 0)))
        if (sources < 0).any():
            masks.append(elementwise.asarray(sources >= 0)[(slice(None), *(None,) * (x.ndim - axis - 1))])
    spread = from_node(box.view(list(x.shape), axes if value.size > 1 else [0] * x.ndim), x.chunks, x.dtype)
    return _replaced(functools.reduce(operator.and_, masks), spread, x) if masks else spread


def _in_order(value: Array, parts: Sequence[Any]) -> ArrayNode:
    """Return the value of an assignment with its axes in the order of the index."""
    advanced = [position for position, part in enumerate(parts) if _is_advanced(part)]
    tables = [position for position in advanced if np.ndim(parts[position])]
    # If a slice separates an index array from an integer, NumPy puts the index array's axis first.
    if tables and advanced[-1] - advanced[0] >= len(advanced):
        value = moveaxis(value, 0, sum(position not in advanced for position in range(tables[0])))
    return node(value)


def take(a: ArrayLike, indices: ArrayLike, axis: int | None = 0, mode: str = "raise") -> Array:
    """Take elements along an axis, as :func:`numpy.take` does; along the first one by default, as in dask.

    >>> da.take(da.arange(10) * 2, [1, 3]).compute()
    array([2, 6])
    """
    # Only `_take` is registered as `np.take`, because NumPy defaults to `axis=None` rather than 0.
    return _take(a, indices, axis=axis, mode=mode)


@like(np.take)
def _take(a: ArrayLike, indices: ArrayLike, axis: int | None = None, mode: str = "raise") -> Array:
    a, axis = with_axis(atleast_1d(a), axis)
    positions: Any = indices if isinstance(indices, (Array, Integral)) else np.asarray(indices)
    if getattr(positions, "dtype", None) == np.dtype(bool):
        positions = positions.astype(np.intp)  # NumPy reads booleans as 0 and 1 here, not as a mask
    if mode == "wrap":
        # Use a 64-bit length, because the length may not fit the dtype of the indices. Match their signedness, because
        # NumPy would promote uint64 with int64 to float.
        is_unsigned = getattr(positions, "dtype", np.dtype(int)).kind == "u"
        positions = positions % (np.uint64 if is_unsigned else np.int64)(max(a.shape[axis], 1))
    elif mode == "clip":
        positions = elementwise.clip(positions, 0, a.shape[axis] - 1)
    elif mode != "raise":
        raise ValueError(f"mode must be 'raise', 'wrap' or 'clip', not {mode!r}")
    return a[key_along(axis, positions)]


def shuffle(x: ArrayLike, indexer: Sequence[Sequence[int]], axis: int, chunks: str = "auto") -> Array:
    """Reorder an axis by groups of indices, so that each group is in a single chunk.

    >>> x = da.shuffle(da.arange(8, chunks=4), [[6, 5, 2], [4, 1], [3, 0, 7]], axis=0)
    >>> x.compute(), x.chunks
    (array([6, 5, 2, 4, 1, 3, 0, 7]), ((5, 3),))
    """
    x = elementwise.asarray(x)
    if chunks != "auto":
        raise ValueError(f"chunks must be 'auto', not {chunks!r}; use rechunk() for others")
    (axis,) = axes_of(axis, x.ndim)
    mean = known_shape(x)[axis] / len(x.chunks[axis])
    sizes = [0]
    # As in Dask, keep adding groups to a chunk until it reaches about the mean chunk length of `x`.
    for group in indexer:
        if sizes[-1] and (sizes[-1] > mean or sizes[-1] + len(group) > int(mean * chunking.TOLERANCE)):
            sizes.append(0)
        sizes[-1] += len(group)
    order = np.concatenate([np.asarray(group, np.int64) for group in indexer or [[]]])
    return take(x, order, axis).rechunk({axis: tuple(sizes)})


@like(np.compress)
def compress(condition: ArrayLike, a: ArrayLike, axis: int | None = None) -> Array:
    """Select the slices along an axis for which a condition is true, as :func:`numpy.compress` does.

    >>> da.compress([True, False, True], da.arange(3)).compute()
    array([0, 2])
    """
    a, axis = with_axis(atleast_1d(a), axis)
    known = condition.astype(bool) if isinstance(condition, Array) else np.asarray(condition, bool)
    if known.ndim != 1:
        raise ValueError("condition must be a 1-d array")
    # If the condition is shorter than the axis, the remaining slices are dropped.
    return a[key_along(axis, slice(len(known)))][key_along(axis, known)]


@like(np.extract)
def extract(condition: ArrayLike, arr: ArrayLike) -> Array:
    """Return the elements that satisfy a condition, as :func:`numpy.extract` does.

    >>> x = da.arange(5)
    >>> da.extract(x > 2, x).compute()
    array([3, 4])
    """
    return compress(elementwise.astype(elementwise.asarray(condition), bool).ravel(), arr)


class _NonzeroIndices(AwaitsElements):
    """A call of `nonzero` or `argwhere`.

    The engine finds the indices instead of NumPy if a cluster is in use, or if the indices may not fit in memory.
    """

    def step(self, resolver: Resolver) -> Any:
        (a,), _, _ = resolver.known(self.inputs)
        fits = 32 * a.size * a.ndim <= resolver.context.room and running.engine_for([a]) is None
        if a.size <= calls.PIECE or fits or a.dtype.kind not in "biufc":
            return super().step(resolver)
        # Store only the flat indices, in a file if necessary, and derive the indices along each axis from them.
        flat = from_numpy(resolver.compute(creation.arange(a.size)[(a != 0).ravel()]))
        indices = [flat // math.prod(a.shape[axis + 1 :]) % length for axis, length in enumerate(a.shape)]
        return indices if self._function is np.nonzero else stack(indices, 1)


@ignores_unit
@like(np.nonzero)
def nonzero(a: ArrayLike) -> tuple[Array, ...]:
    """Return the indices of the elements that are not zero, as :func:`numpy.nonzero` does.

    >>> da.nonzero(da.asarray([0, 5, 0, 7]))[0].compute()
    array([1, 3])
    """
    a = elementwise.asarray(a)
    if not a.ndim:
        raise ValueError("nonzero() needs an array with at least one axis; use atleast_1d() first")
    call = _NonzeroIndices(np.nonzero, [a], {})
    return tuple(promise(Part(call, axis), [(np.nan,)], np.int64) for axis in range(a.ndim))


@ignores_unit
@like(np.flatnonzero)
def flatnonzero(a: ArrayLike) -> Array:
    """Return the indices of nonzero elements in the flattened array, as :func:`numpy.flatnonzero` does.

    >>> da.flatnonzero(da.asarray([0, 5, 0, 7])).compute()
    array([1, 3])
    """
    return nonzero(elementwise.asarray(a).ravel())[0]


@ignores_unit
@like(np.argwhere)
def argwhere(a: ArrayLike) -> Array:
    """Return the indices of nonzero elements, a row for each, as :func:`numpy.argwhere` does.

    >>> da.argwhere(da.eye(2)).compute()
    array([[0, 0],
           [1, 1]])
    """
    a = elementwise.asarray(a)
    return promise(_NonzeroIndices(np.argwhere, [a], {}), [(np.nan,), (a.ndim,)], np.int64)


@like(np.tril_indices)
def tril_indices(n: int, k: int = 0, m: int | None = None, chunks: ChunksLike = "auto") -> tuple[Array, ...]:
    """Return the indices of the lower triangle of a matrix, as :func:`numpy.tril_indices` does.

    >>> da.tril_indices(2)[0].compute()
    array([0, 1, 1])
    """
    return nonzero(creation.tri(n, m, k, bool, chunks))


@like(np.triu_indices)
def triu_indices(n: int, k: int = 0, m: int | None = None, chunks: ChunksLike = "auto") -> tuple[Array, ...]:
    """Return the indices of the upper triangle of a matrix, as :func:`numpy.triu_indices` does.

    >>> da.triu_indices(2)[0].compute()
    array([0, 0, 1])
    """
    return nonzero(~creation.tri(n, m, k - 1, bool, chunks))


def _matrix(arr: ArrayLike) -> Array:
    arr = elementwise.asarray(arr)
    if arr.ndim != 2:
        raise ValueError("input array must be 2-d")
    return arr


@like(np.tril_indices_from)
def tril_indices_from(arr: ArrayLike, k: int = 0) -> tuple[Array, ...]:
    """Return the indices of the lower triangle of an array, as :func:`numpy.tril_indices_from` does.

    >>> da.tril_indices_from(da.ones((2, 2)))[1].compute()
    array([0, 0, 1])
    """
    arr = _matrix(arr)
    return tril_indices(arr.shape[0], k, arr.shape[1], arr.chunks)


@like(np.triu_indices_from)
def triu_indices_from(arr: ArrayLike, k: int = 0) -> tuple[Array, ...]:
    """Return the indices of the upper triangle of an array, as :func:`numpy.triu_indices_from` does.

    >>> da.triu_indices_from(da.ones((2, 2)))[1].compute()
    array([0, 1, 1])
    """
    arr = _matrix(arr)
    return triu_indices(arr.shape[0], k, arr.shape[1], arr.chunks)


@like(np.unravel_index)
def unravel_index(indices: ArrayLike, shape: Any, order: Any = "C") -> tuple[Array, ...]:
    """Convert flat indices into an index array for each axis, as :func:`numpy.unravel_index` does.

    >>> [one.compute() for one in da.unravel_index(da.asarray([1, 5]), (2, 3))]
    [array([0, 1]), array([1, 2])]
    """
    x = elementwise.asarray(indices)
    axes = len(np.unravel_index(np.zeros(0 if np.size(shape) else (), x.dtype), shape, order))
    finders = [lambda block, axis=axis: np.unravel_index(block, shape, order)[axis] for axis in range(axes)]
    return tuple(elementwise.mapped(find, "unravel_index", [x], np.int64) for find in finders)


@like(np.ravel_multi_index)
def ravel_multi_index(
    multi_index: Iterable[object], dims: Any, mode: Any = "raise", order: Any = "C"
) -> Array:
    """Convert an index array for each axis into flat indices, as :func:`numpy.ravel_multi_index` does.

    >>> da.ravel_multi_index(da.asarray([[0, 1], [1, 2]]), (2, 3)).compute()
    array([1, 5])
    """
    arrays = [elementwise.asarray(one) for one in multi_index]
    # Make a trial call, so that NumPy rejects invalid arguments now rather than at compute time.
    np.ravel_multi_index([np.zeros(1, one.dtype) for one in arrays], np.maximum(dims, 1), mode, order)
    return elementwise.mapped(
        lambda *blocks: np.ravel_multi_index(blocks, dims, mode, order), "ravel_multi_index", arrays, np.int64
    )
