"""Products of matrices and tensors. The engine computes those with a vector, and NumPy the others."""

from __future__ import annotations

import ctypes
import functools
import math
import string
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import permutations, starmap
from pathlib import Path
from types import EllipsisType
from typing import Any, TypeVar

import numpy as np

from coterie._base.system import at_fork
from coterie._coterie import ArrayNode
from coterie._pool import limits
from coterie.array._core import calls, chunking, result_chunks
from coterie.array._core.base import Array, from_node, is_unresolved, state_of, with_chunks
from coterie.array._core.calls import node
from coterie.array._core.expressions import Memory, last_operation, supported
from coterie.array._core.interface import SplitEvery
from coterie.array._core.types import ArrayLike, Casting, DType, DTypeLike, NDArray, Shape
from coterie.array._routines import windows
from coterie.array._routines.arguments import as_tuple, axis_of, check_split
from coterie.array._routines.blocks import lengths_of
from coterie.array._routines.elementwise import apply, asarray, astype, chunks_of, shape_of
from coterie.array._routines.reductions import count_along, squared_magnitude
from coterie.array._runtime.dispatch import like

__all__ = ["dot", "einsum", "matmul", "outer", "tensordot", "vdot"]

_T = TypeVar("_T")
# The engine's tiles hold only a part of a longer row, so that BLAS is faster.
_LONGEST_ROW = 4096
# BLAS is also faster for dot products of at most this many `float32` elements, such as the colors of a pixel.
_SHORT_ROW = 8
# The engine adds up shorter rows faster than BLAS, as in `x.T @ y`.
_SHORTEST_BLAS_ROW = 64
# BLAS divides `x.T @ x` among threads by the elements of the result, which fails if there are at most this many.
_LARGEST_GRAM = 128 * 128
# BLAS reads this much memory so quickly that Ctrl-C can wait for it.
_BRIEF_BYTES = 512 << 20
# Likewise for a product with this many multiplications, even if it consists of tiny matrices.
_BRIEF_TERMS = 1 << 25
# A sum of more terms than this loses digits if it is added up in `float32`.
_FEW_TERMS = 256


@functools.cache
def _openblas(paths: tuple[str, ...]) -> list[tuple[Callable[[], int], Callable[[int], None]]]:
    """Return the getter and setter of the thread count of each loaded OpenBLAS. NumPy and SciPy bring one each."""
    libraries = []
    # The libraries are already loaded, so `CDLL` does not load second copies.
    for library in (ctypes.CDLL(path) for path in paths if "openblas" in Path(path).name):
        # In wheels, the symbols have the prefix `scipy_`. In builds with 64-bit integers, they have the suffix `64_`.
        for name in ("scipy_openblas_{}64_", "openblas_{}64_", "scipy_openblas_{}", "openblas_{}"):
            if hasattr(library, name.format("get_num_threads")):
                get, put = (getattr(library, name.format(f"{verb}_num_threads")) for verb in ("get", "set"))
                libraries.append((get, put))
                break
    return libraries


class _OneThread:
    """A context that limits OpenBLAS to the calling thread, because other threads compute pieces at the same time.

    OpenBLAS's own threads busy-wait, and would take CPU time from the other pieces.
    Several threads may be in the context at once; the last one to leave restores the original thread count.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._inside = 0
        self._before: list[tuple[Callable[[int], None], int]] = []

    def __enter__(self) -> None:
        with self._lock:
            self._inside += 1
            # The OpenBLAS thread count is process-wide. Only the first caller saves it, as later ones would read 1.
            if self._inside == 1:
                self._before = [(put, get()) for get, put in _openblas(limits.loaded())]
                for put, _ in self._before:
                    put(1)

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._inside -= 1
            if not self._inside:
                self._restore()

    def __reduce__(self) -> str:
        return "one_thread"  # a worker uses its own instance

    def _restore(self) -> None:
        for put, count in self._before:
            put(count)
        self._before = []

    def forked(self) -> None:
        """Leave the context in a forked child, which has none of the threads that were in it."""
        self._restore()
        # The lock is replaced, too: a thread of the parent may have held it at the fork.
        self.__init__()  # type: ignore[misc]


one_thread = _OneThread()
at_fork(after_in_child=one_thread.forked)


def alone(function: Callable[..., _T], *blocks: NDArray) -> _T:
    """Call a function while OpenBLAS uses the calling thread alone."""
    with one_thread:
        return function(*blocks)


def _is_stored(array: Array) -> bool:
    """Whether all elements are in memory. A large broadcast array, such as `ones`, does not count: NumPy copies it."""
    memory = last_operation(node(array)) if node(array).is_memory else None
    if not isinstance(memory, Memory):
        return False
    axes = zip(np.asarray(memory.elements).strides, array.shape, strict=True)
    return array.size <= calls.PIECE or all(stride or length == 1 for stride, length in axes)


def _suits_blas(array: Array) -> bool:
    """Whether an operand comes in chunks, or is a matrix whose rows in memory are too long for the engine's tiles."""
    if (
        node(array).is_memory
        and array.size > _LONGEST_ROW
        and isinstance(memory := last_operation(node(array)), Memory)
    ):
        elements = np.asarray(memory.elements).squeeze()
        return elements.ndim > 1 and any(
            abs(stride) == array.dtype.itemsize and length > _LONGEST_ROW
            for stride, length in zip(elements.strides, elements.shape, strict=True)
        )
    return node(array).grid() is not None


def _is_large_gemv(
    arrays: list[Array], letters: Sequence[Sequence[object]], output: Sequence[object], dtype: DType
) -> bool:
    """Whether a product of a large matrix and a vector, both in memory, is fastest in BLAS if no other step follows."""
    (vector, _), (matrix, axes) = sorted(zip(arrays, letters, strict=True), key=lambda pair: pair[0].ndim)
    if (vector.ndim, matrix.ndim, len(output)) != (1, 2, 1) or matrix.size <= calls.PIECE:
        return False
    memory = last_operation(node(matrix)) if node(matrix).is_memory else None
    if not isinstance(memory, Memory) or not _is_stored(vector):
        return False
    flags = np.asarray(memory.elements).flags
    if dtype not in ("f4", "f8") or matrix.dtype != dtype or not flags.forc:
        return False
    contiguous = int(flags.c_contiguous)
    return axes[contiguous] not in output or matrix.shape[contiguous] >= _SHORTEST_BLAS_ROW


def _is_brief(arrays: list[Array], letters: Sequence[Sequence[object]]) -> bool:
    """Whether Ctrl-C can wait for a product. It then needs no thread, whose memory would have to be faulted in."""
    axes = [pair for x, term in zip(arrays, letters, strict=True) for pair in zip(term, x.shape, strict=True)]
    return math.prod({letter: length for letter, length in axes if length > 1}.values()) <= _BRIEF_TERMS


def _product(
    function: Callable[..., NDArray],
    name: str,
    arrays: list[Array],
    letters: Sequence[Sequence[object]],
    output: Sequence[object],
    chunks: Sequence[Shape],
    dtype: DTypeLike | None = None,
) -> Array:
    kind = np.dtype(dtype) if dtype is not None else np.result_type(*(array.dtype for array in arrays))
    if dtype is None and (sums := _over_windows(arrays, letters, output, kind)) is not None:
        return with_chunks(sums, tuple(chunks))
    # NumPy's `einsum` has only slow loops for products with a vector.
    has_short_rows = any(
        kind == "f4" and x.size > calls.PIECE and axes[-1] not in output and 1 < x.shape[-1] <= _SHORT_ROW
        for x, axes in zip(arrays, letters, strict=True)
    )
    may_fuse = dtype is None and (name == "einsum" or not (has_short_rows or any(map(_suits_blas, arrays))))
    # BLAS and NumPy add in the precision of the operands, but `einsum` of a computed array is as accurate as `sum`.
    is_precise = name == "einsum" and not all(map(_is_stored, arrays))
    fused = _weighted_sums(arrays, letters, output, kind, is_precise) if may_fuse else None
    if name != "einsum" and _is_large_gemv(arrays, letters, output, kind):
        whole = calls.whole(function, name, arrays, tuple(chunks), kind)
        result = whole if fused is None else from_node(fused, chunks, kind)
        state_of(result).standalone = node(whole), max(x.nbytes for x in arrays) <= _BRIEF_BYTES
        return result
    if fused is not None:
        return from_node(fused, chunks, kind)
    # NumPy uses all CPUs when it multiplies whole arrays, except for `x.T @ x` of a tall matrix.
    is_gram = (
        name == "matmul"
        and math.prod(map(sum, chunks)) <= _LARGEST_GRAM
        and node(arrays[0].T).is_same(node(arrays[1]))
    )
    if (all(map(_is_stored, arrays)) and not is_gram) or kind.kind == "b":
        result = calls.whole(function, name, arrays, tuple(chunks), kind)
        if name != "einsum" and kind.char in "fdFD" and _is_brief(arrays, letters):
            state_of(result).standalone = node(result), True
        return result
    single_threaded = functools.partial(alone, function)
    return calls.in_pieces(single_threaded, name, arrays, letters, output, tuple(chunks), kind)


def _weighted_sums(
    arrays: list[Array],
    terms: Sequence[Sequence[object]],
    output: Sequence[object],
    dtype: DType,
    is_precise: bool,
) -> ArrayNode | None:
    """Return a product as a multiplication and a sum, if it uses each element of its larger operand once.

    The engine fuses these steps with their neighbors, so that ``x.T @ f(x @ w)`` reads `x` once.
    """
    if len(arrays) != 2 or dtype.kind not in "iuf" or dtype.char in "eg":
        return None
    operands = sorted(zip(arrays, terms, strict=True), key=lambda pair: -pair[0].size)
    lengths = {letter: n for x, term in operands for letter, n in zip(term, x.shape, strict=True) if n != 1}
    shape = list(lengths.values())
    has_diagonal = any(len(set(term)) < len(term) for term in (*terms, output))
    if has_diagonal or not 0 < math.prod(shape) == operands[0][0].size:
        return None

    def aligned(x: Array, term: Sequence[object]) -> ArrayNode:
        axes = [
            0 if n == 1 else (list(lengths).index(one), 0, 1) for one, n in zip(term, x.shape, strict=True)
        ]
        return node(astype(x, dtype)).view(shape, axes)

    kept = [letter for letter in lengths if letter in output]
    count = math.prod(n for letter, n in lengths.items() if letter not in output)
    # NumPy adds even a single term to zero, which turns -0.0 into 0.0.
    if count == 1 and not is_precise:
        return None
    name = "multiply" if is_precise and _loses_digits(dtype, count, math.prod(shape)) else "term"
    sums = supported(ArrayNode.map(name, list(starmap(aligned, operands)), shape))
    if len(kept) < len(lengths):
        sums = supported(sums.fold("sum", [letter not in output for letter in lengths]))
    axes = [(output.index(letter), 0, 1) for letter in kept]
    return supported(sums.cast(dtype.str)).view([lengths.get(letter, 1) for letter in output], axes)


def _loses_digits(dtype: DType, count: int, size: int) -> bool:
    """Whether the engine's dot products are less accurate than `sum`, for sums of `count` among `size` terms.

    Such sums may run down the columns of a tile, whose terms are added one after another.
    """
    return dtype == "f4" and _FEW_TERMS < count < size


def squares(x: Array, axes: tuple[int, ...]) -> Array:
    """Return ``abs(x) ** 2``, to be summed along `axes` as the terms of a dot product are."""
    if (
        x.dtype not in ("f4", "f8")
        or is_unresolved(x)
        or _loses_digits(x.dtype, count_along(x, axes), x.size)
    ):
        return squared_magnitude(x)
    return from_node(supported(ArrayNode.map("term", [node(x)] * 2, list(x.shape))), x.chunks, x.dtype)


def _over_windows(
    arrays: list[Array], terms: Sequence[Sequence[object]], output: Sequence[object], dtype: DType
) -> Array | None:
    """Return a product that weighs the elements of each sliding window, or None if it is another product."""
    if len(arrays) != 2 or dtype.kind not in "iufc" or dtype.char in "eg":
        return None
    for (x, term), (weights, summed) in permutations(zip(arrays, terms, strict=True)):
        if (source := state_of(x).windows) is None or not x.size or len(set(term)) < len(term):
            continue
        array, axes = source
        kept = term[: array.ndim]
        if axes and Counter(summed) == Counter(term[array.ndim :]) and Counter(output) == Counter(kept):
            aligned = weights.transpose([summed.index(letter) for letter in term[array.ndim :]])
            if aligned.shape == x.shape[array.ndim :]:
                sums = windows.weighted_sums(array, axes, aligned, dtype)
                return sums.transpose([kept.index(letter) for letter in output])
    return None


@like(np.matmul)
def matmul(a: ArrayLike, b: ArrayLike) -> Array:
    """Multiply matrices, as :func:`numpy.matmul` does.

    >>> da.matmul(da.eye(2), da.asarray([3.0, 4.0])).compute()
    array([3., 4.])
    """
    a = asarray(a)
    b = asarray(b)
    if a.ndim == 0 or b.ndim == 0:
        raise ValueError("matmul: Input operand does not have enough dimensions")
    inner = b.shape[0] if b.ndim == 1 else b.shape[-2]
    if a.shape[-1] != inner:
        raise ValueError(
            f"matmul: shapes {a.shape} and {b.shape} do not match: {a.shape[-1]} columns, but {inner} rows"
        )
    stacks = [with_chunks(one, one.chunks[:-2]) for one in (a, b)]  # only their chunks are used
    batch = chunks_of(stacks, shape_of(stacks))
    rows = [] if a.ndim == 1 else [a.chunks[-2]]
    columns = [] if b.ndim == 1 else [b.chunks[-1]]
    # Number the batch axes from the end, because broadcasting aligns arrays at their last axes.
    numbers = range(len(batch))[::-1]
    letters = [
        [*numbers[len(batch) - max(a.ndim - 2, 0) :], *["row"] * len(rows), "inner"],
        [*numbers[len(batch) - max(b.ndim - 2, 0) :], "inner", *["column"] * len(columns)],
    ]
    output = [*numbers, *["row"] * len(rows), *["column"] * len(columns)]
    return _product(np.matmul, "matmul", [a, b], letters, output, [*batch, *rows, *columns])


@like(np.dot)
def dot(a: ArrayLike, b: ArrayLike) -> Array:
    """Multiply arrays, as :func:`numpy.dot` does.

    >>> da.dot(da.ones(3), da.ones(3)).compute()
    np.float64(3.0)
    """
    a = asarray(a)
    b = asarray(b)
    if a.ndim == 0 or b.ndim == 0:
        return a * b
    return tensordot(a, b, ((a.ndim - 1,), (max(b.ndim - 2, 0),)))


@like(np.vdot)
def vdot(a: ArrayLike, b: ArrayLike) -> Array:
    """Return the dot product of two flattened arrays, the first one conjugated, as :func:`numpy.vdot` does.

    >>> da.vdot(da.ones((2, 2)), da.ones((2, 2))).compute()
    np.float64(4.0)
    """
    return dot(asarray(a).conj().ravel(), asarray(b).ravel())


@like(np.outer)
def outer(a: ArrayLike, b: ArrayLike) -> Array:
    """Return the outer product of two flattened arrays, as :func:`numpy.outer` does.

    >>> da.outer([1, 2], [3, 4]).compute()
    array([[3, 4],
           [6, 8]])
    """
    return apply(np.multiply, asarray(a).ravel()[:, None], asarray(b).ravel())


@like(np.tensordot)
def tensordot(lhs: ArrayLike, rhs: ArrayLike, axes: Any = 2) -> Array:
    """Sum products along axes of two arrays, as :func:`numpy.tensordot` does.

    >>> da.tensordot(da.ones((2, 3)), da.ones((3, 4)), axes=1).compute()[0]
    array([3., 3., 3., 3.])
    """
    lhs = asarray(lhs)
    rhs = asarray(rhs)
    if isinstance(axes, (int, np.integer)):
        axes = (range(lhs.ndim - axes, lhs.ndim), range(axes))
    first, second = map(as_tuple, axes)
    left = [axis_of(one, lhs.ndim) for one in first]
    right = [axis_of(one, rhs.ndim) for one in second]
    if [lhs.shape[axis] for axis in left] != [rhs.shape[axis] for axis in right]:
        raise ValueError(f"shape-mismatch for sum: {lhs.shape} along {left}, and {rhs.shape} along {right}")
    chunks = [parts for axis, parts in enumerate(lhs.chunks) if axis not in left]
    chunks += [parts for axis, parts in enumerate(rhs.chunks) if axis not in right]
    letters = [
        [("sum", left.index(axis)) if axis in left else ("left", axis) for axis in range(lhs.ndim)],
        [("sum", right.index(axis)) if axis in right else ("right", axis) for axis in range(rhs.ndim)],
    ]
    output = [letter for axes in letters for letter in axes if letter[0] != "sum"]
    multiply = functools.partial(np.tensordot, axes=(left, right))
    return _product(multiply, "tensordot", [lhs, rhs], letters, output, chunks)


@like(np.einsum)
def einsum(
    *operands: Any,
    dtype: DTypeLike | None = None,
    optimize: Any = False,
    order: Any = "K",
    casting: Casting = "safe",
    split_every: SplitEvery = None,
) -> Array:
    """Evaluate an expression in Einstein's summation convention, as :func:`numpy.einsum` does.

    >>> da.einsum("ij,jk->ik", da.ones((2, 3)), da.ones((3, 2))).compute()
    array([[3., 3.],
           [3., 3.]])
    """
    check_split(split_every)
    subscripts, *terms = operands if isinstance(operands[0], str) else _as_letters(operands)
    arrays = [asarray(term) for term in terms]
    terms, output, chunks = _einsum_axes(subscripts.replace(" ", ""), arrays)

    kind = np.result_type(*(x.dtype for x in arrays)) if dtype is None else np.dtype(dtype)
    if not all(np.can_cast(x.dtype, kind, casting) for x in arrays):
        raise TypeError(f"einsum: an operand cannot be cast to {kind} according to the rule {casting!r}")
    # If NumPy optimizes, it sums an axis that only one operand has in that operand's dtype, which may overflow.
    if len(arrays) == 2 and dtype is None and kind.char in "fdFD" and all(x.dtype == kind for x in arrays):
        # NumPy calls BLAS only if it may optimize. That can copy the operands, which pays if each element is used often.
        lengths = {
            one: n
            for x, term in zip(arrays, terms, strict=True)
            for one, n in zip(term, x.shape, strict=True)
        }
        optimize = optimize or math.prod(lengths.values()) >= 4 * max(x.size for x in arrays)
    multiply = functools.partial(
        np.einsum, subscripts, dtype=dtype, optimize=optimize, order=order, casting=casting
    )
    if windowed := [at for at, array in enumerate(arrays) if state_of(array).windows]:
        multiply = functools.partial(_on_dense_windows, multiply, windowed)
    return _product(multiply, "einsum", arrays, terms, output, chunks, dtype)


def _on_dense_windows(function: Callable[..., NDArray], windowed: list[int], *blocks: NDArray) -> NDArray:
    """Copy the blocks at the positions `windowed` unless their rows are contiguous, which `einsum` needs to be fast."""
    strided = [at for at in windowed if blocks[at].strides[-1] != blocks[at].itemsize]
    return function(*(block.copy() if at in strided else block for at, block in enumerate(blocks)))


def _as_letters(operands: Sequence[Any]) -> list[Any]:
    """Turn ``a, [0, 1], b, [1, 2], [0, 2]`` into ``"AB,BC->AC", a, b``."""
    # An implicit output is sorted by letter, so the letters must sort in the same order as the axis numbers.
    alphabet = string.ascii_uppercase + string.ascii_lowercase

    def letters(axes: Iterable[int | EllipsisType]) -> str:
        return "".join("..." if isinstance(axis, EllipsisType) else alphabet[axis] for axis in axes)

    arrays = operands[: len(operands) // 2 * 2 : 2]
    axes = operands[1::2]
    output = "->" + letters(operands[-1]) if len(operands) % 2 else ""
    return [",".join(map(letters, axes)) + output, *arrays]


def _einsum_axes(subscripts: str, arrays: list[Array]) -> tuple[list[str], str, list[Shape]]:
    """Return the letters of each array and of the result, and the chunks of the result."""
    inputs, arrow, output = subscripts.partition("->")
    terms = inputs.split(",")
    if len(terms) != len(arrays):
        raise ValueError(
            f"einsum: {subscripts!r} has {len(terms)} terms, but {len(arrays)} arrays were given"
        )
    # Assign an unused letter to each axis that "..." stands for, starting from the last axis.
    spare = "".join(letter for letter in string.ascii_letters if letter not in subscripts)
    given = zip(terms, arrays, strict=True)
    covered = [spare[: x.ndim - len(term.replace("...", ""))] if "..." in term else "" for term, x in given]
    terms = [term.replace("...", letters[::-1]) for term, letters in zip(terms, covered, strict=True)]
    dots = max(covered, key=len)[::-1]
    # NumPy's implicit output has the broadcast axes, and then the letters that occur once, sorted.
    once = sorted(one for one, count in Counter("".join(terms)).items() if count == 1 and one not in dots)
    output = output.replace("...", dots) if arrow else dots + "".join(once)
    try:
        chunks = lengths_of(list(zip(arrays, terms, strict=True)), align=True)
    except ValueError as error:
        raise ValueError(f"einsum: {error}") from None
    # As in Dask, divide the operands further if a chunk of the result would be larger than theirs.
    sizes = [dict(zip(term, x.chunksize, strict=True)) for term, x in zip(terms, arrays, strict=True)]
    size = math.prod(max(own.get(letter, 1) for own in sizes) for letter in output)
    excess = size / max(1, *(math.prod(x.chunksize) for x in arrays)) / chunking.TOLERANCE
    if len(arrays) > 1 and excess > 1 and all(x.size for x in arrays):
        pairs = []
        for x, term in zip(arrays, terms, strict=True):
            kept = [axis for axis, letter in enumerate(term) if letter in output]
            divided = result_chunks.shrunk(x.chunks, kept, excess ** (len(kept) / len(output)))
            pairs.append((with_chunks(x, divided), term))
        chunks = lengths_of(pairs, align=True)
    return terms, output, [chunks[letter] for letter in output]
