"""Linear algebra on chunked arrays. All functions work with any chunks.

A matrix with many more rows than columns, or the other way round, is factorized piece by piece. `cholesky`, `lu`, `inv`,
`solve` and `solve_triangular` let SciPy work in place on a large matrix, which is stored in a temporary file if it exceeds the
memory limit. Other matrices have to fit into memory. Except for `lstsq`, the functions that NumPy also has accept
stacks of matrices in the last two axes.

Examples
--------
>>> x = da.random.default_rng(0).random((1000, 5), chunks=(100, 5))
>>> q, r = da.linalg.qr(x)
>>> da.allclose(q @ r, x).compute()
np.True_
"""

from __future__ import annotations

import functools
import importlib.util
import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.linalg import LinAlgError

from coterie.array import random
from coterie.array._core import calls, chunking
from coterie.array._core.base import Array, is_unresolved, known_shape
from coterie.array._core.types import ArrayLike, Axes, DTypeLike, NDArray, Shape
from coterie.array._routines import elementwise, factors, reductions
from coterie.array._routines.arguments import axes_of
from coterie.array._routines.array_api import matrix_transpose, vecdot
from coterie.array._routines.blocks import map_blocks
from coterie.array._routines.creation import arange, eye, zeros
from coterie.array._routines.padding import tril, triu
from coterie.array._routines.products import alone, dot, matmul, outer, squares, tensordot
from coterie.array._routines.shapes import concatenate, diagonal as _diagonal, moveaxis, stack
from coterie.array._runtime.dispatch import dispatch

__all__ = [
    "cholesky", "cross", "det", "diagonal", "eigh", "eigvalsh", "inv", "lstsq", "lu", "matmul", "matrix_norm",
    "matrix_power", "matrix_rank", "matrix_transpose", "norm", "outer", "pinv", "qr", "sfqr", "slogdet", "solve",
    "solve_triangular", "svd", "svd_compressed", "svdvals", "tensordot", "trace", "tsqr", "vecdot", "vector_norm",
]  # fmt: skip

# A NumPy or SciPy function that takes matrices and returns one or more arrays.
_Function = Callable[..., Any]
# The number of elements in a piece of a tall matrix. A piece of this size stays in the cache while it is factorized.
_PIECE = 1 << 17


def __dir__() -> list[str]:
    return __all__


class _QRResult(NamedTuple):
    Q: Array
    R: Array


class _SVDResult(NamedTuple):
    U: Array
    S: Array
    Vh: Array


class _EighResult(NamedTuple):
    eigenvalues: Array
    eigenvectors: Array


class _SlogdetResult(NamedTuple):
    sign: Array
    logabsdet: Array


def _matrix(a: ArrayLike, is_square: bool = False, several: bool = True) -> Array:
    """Convert a matrix to floats. A stack of matrices is accepted too, unless `several` is false."""
    a = elementwise.asarray(a)
    if a.ndim < 2 or (a.ndim > 2 and not several) or (is_square and known_shape(a)[-2] != a.shape[-1]):
        kind = "square matrix" if is_square else "matrix"
        raise LinAlgError(f"a {kind} is needed, not an array of shape {a.shape}")
    return elementwise.as_inexact(a)


def _results(function: _Function, name: str, arrays: Sequence[Array], shapes: Sequence[Shape]) -> list[Array]:
    """Call a function once on whole matrices, and return its several results.

    A single input may be a stack of matrices, which is computed piece by piece. `shapes` has the shape of each
    result for one matrix.
    """
    # A function that the engine calls has a single result. To factorize only once, pack all results into one row,
    # and split it afterwards. The results then share a dtype, which is why callers take `.real` of some of them.
    sizes = [math.prod(shape) for shape in shapes]
    dtype = np.result_type(*(array.dtype for array in arrays))
    batch = arrays[0].shape[:-2]

    def call(*blocks: NDArray) -> NDArray:
        parts = zip(function(*blocks), sizes, strict=True)
        return np.concatenate([np.reshape(one, (*blocks[0].shape[:-2], 1, size)) for one, size in parts], -1)

    if batch:
        joined = calls.along(call, name, arrays[0], [len(batch), len(batch) + 1], [1, sum(sizes)], dtype)
    else:
        joined = calls.whole(call, name, arrays, ((1,), (sum(sizes),)), dtype)
    return [
        joined[..., 0, start:end].reshape((*batch, *shape))
        for (start, end), shape in zip(pairwise(chunking.cuts(sizes)), shapes, strict=True)
    ]


def _result(function: _Function, name: str, arrays: Sequence[Array], shape: Shape) -> Array:
    return _results(lambda *blocks: [function(*blocks)], name, arrays, [shape])[0]


def _without_threads(function: _Function, a: Array) -> _Function:
    """Make a factorization single-threaded if the matrix is small.

    Otherwise it would wake OpenBLAS's threads, which would then busy-wait while the engine runs its next pass.
    """
    return functools.partial(alone, function) if a.size <= _PIECE else function


def _is_large(a: Array) -> bool:
    """Whether to factorize a matrix in place: NumPy's functions would need several copies of it in memory."""
    return a.ndim == 2 and a.size > calls.PIECE and importlib.util.find_spec("scipy") is not None


def _lapack(name: str, *matrices: NDArray, **settings: object) -> list[NDArray]:
    """Call a routine of LAPACK's that overwrites matrices, and return its results."""
    import scipy.linalg  # type: ignore[import-untyped]  # only some functions need SciPy

    *outputs, info = scipy.linalg.get_lapack_funcs(name, matrices)(*matrices, **settings)
    if info and name != "getrf":  # a singular matrix still has LU factors
        raise LinAlgError("Matrix is not positive definite" if name[:2] == "po" else "Singular matrix")
    return outputs


def _in_place(function: _Function, name: str, *matrices: Array) -> Array:
    """Call a function that overwrites its last matrix, and return that matrix."""
    # Use at least single precision, because LAPACK has no routines for float16.
    dtype = np.result_type(*(one.dtype for one in matrices), np.float32)
    # LAPACK works in place only on column-major matrices. So compute the transposes, and transpose back in `call`.
    transposed = [elementwise.astype(one, dtype).T for one in matrices]

    def call(*blocks: NDArray) -> NDArray:
        return function(*(block.T for block in blocks)).T

    return calls.whole(call, name, transposed, transposed[-1].chunks, dtype, overwrites=True).T


def qr(a: ArrayLike, *, mode: str = "reduced") -> _QRResult:
    """Factorize `a` into an orthogonal Q and an upper triangular R, as :func:`numpy.linalg.qr` does.

    With ``mode="complete"``, Q is square, and has to fit into memory.

    >>> q, r = da.linalg.qr(da.eye(3) * 2)
    >>> abs(r).compute()
    array([[2., 0., 0.],
           [0., 2., 0.],
           [0., 0., 2.]])
    """
    if mode not in ("reduced", "complete"):
        raise ValueError(f"mode must be 'reduced' or 'complete', not {mode!r}; for R alone, use qr(a).R")
    if is_unresolved(a := elementwise.asarray(a)):
        return _QRResult(*dispatch(qr, a, mode=mode))
    a = _matrix(a)
    if mode == "complete":
        shapes = [(a.shape[-2],) * 2, a.shape[-2:]]
        return _QRResult(*_results(functools.partial(np.linalg.qr, mode="complete"), "qr", [a], shapes))
    if a.ndim == 2 and known_shape(a)[1] > len(a) and a.size > calls.PIECE:
        q = qr(a[:, : len(a)]).Q  # Q depends only on the first columns
        return _QRResult(q, triu(matmul(q.conj().T, a)))
    times, r = _factors(a)
    return _QRResult(times(None), r)


def _factors(a: Array, least_pieces: int = 1) -> tuple[Callable[[Array | None], Array], Array]:
    """Factorize a matrix, and return `(times, R)`: `times(None)` returns Q, and `times(m)` returns `Q @ m`."""
    rows, columns = known_shape(a)[-2:]
    least = min(rows, columns)
    # Make each piece at least four times as tall as it is wide. The R factor then has at most a quarter as
    # many rows as the piece, so the recursion below ends after a few levels.
    height = max(_PIECE // max(columns, 1), 4 * columns)
    if rows <= height or a.ndim > 2:
        q, r = _results(_without_threads(np.linalg.qr, a), "qr", [a], [(rows, least), (least, columns)])
        return lambda right: q if right is None else matmul(q, right), r
    # Benson, Gleich, Demmel: Direct QR factorizations for tall-and-skinny matrices in MapReduce architectures (2013),
    # section III: each piece is factorized, and then the stacked R factors of the pieces are factorized again.
    pieces = a.rechunk((min(height, max(rows // least_pieces, 4 * columns)), -1))
    heights = tuple(min(length, columns) for length in pieces.chunks[0])
    wide = np.result_type(a.dtype, np.float64)
    # Unlike `map_blocks`, `on_blocks` does not copy the pieces.
    inputs = [(pieces, [(0, list(pairwise(chunking.cuts(pieces.chunks[0])))), None])]
    cuts = [chunking.cuts(heights), [0, 3 * columns]]
    chunks = (heights, (3 * columns,))
    triangles = calls.on_blocks(
        lambda _block, _region, blocks: factors.triangles(blocks[0]), "triangles", inputs, cuts, wide, chunks
    )
    # One thread computes all R factors that a piece of the next level needs, so that level needs enough pieces.
    inner_times, r = _factors(triangles[:, :columns].astype(a.dtype), least_pieces=16)

    def times(right: Array | None) -> Array:
        # Multiply the small factors first, which saves a pass over the tall factor.
        inner = inner_times(right).rechunk((heights, -1))
        chunks = pieces.chunks[0], inner.shape[1:]
        # The Q of each piece is computed again, because keeping it would take as much memory as the matrix.
        result = map_blocks(factors.q_times, pieces, triangles, inner, dtype=a.dtype, chunks=chunks)
        return result.rechunk(a.chunks if right is None else (a.chunks[0], -1))

    return times, r


def tsqr(data: ArrayLike, compute_svd: bool = False) -> Any:
    """Return the QR factorization of a matrix, or with `compute_svd` its singular value decomposition.

    >>> q, r = da.linalg.tsqr(da.ones((100, 2), chunks=10))
    >>> q.shape, r.shape
    ((100, 2), (2, 2))
    """
    return svd(data, coerce_signs=False) if compute_svd else qr(data)


def sfqr(data: ArrayLike, name: object = None) -> tuple[Array, Array]:  # noqa: ARG001 - dask's parameter
    """Return the QR factorization of a matrix, as :func:`qr` does.

    >>> q, r = da.linalg.sfqr(da.ones((2, 100), chunks=10))
    >>> q.shape, r.shape
    ((2, 2), (2, 100))
    """
    return qr(data)


def svd(a: ArrayLike, coerce_signs: bool = True, full_matrices: bool = False) -> _SVDResult:
    """Return the singular value decomposition of a matrix: ``u @ diag(s) @ v``.

    Parameters
    ----------
    a : array_like
        The matrix.
    coerce_signs : bool, default True
        Whether to choose the signs of the singular vectors so that the sums of the rows of `v` are not negative.
    full_matrices : bool, default False
        Whether to return square matrices `u` and `v`, which have to fit into memory.

    Examples
    --------
    >>> u, s, v = da.linalg.svd(da.asarray([[3.0, 0.0], [0.0, 4.0]]))
    >>> s.compute()
    array([4., 3.])
    """
    if is_unresolved(a := elementwise.asarray(a)):
        return _SVDResult(*dispatch(svd, a, coerce_signs, full_matrices))
    a = _matrix(a)
    rows, columns = known_shape(a)[-2:]
    least = min(rows, columns)
    decompose = functools.partial(np.linalg.svd, full_matrices=full_matrices)
    if full_matrices or a.ndim > 2:
        width = rows if full_matrices else least
        height = columns if full_matrices else least
        u, s, v = _results(decompose, "svd", [a], [(rows, width), (least,), (height, columns)])
    elif rows < columns:
        # The transpose is tall, and can be factorized piece by piece.
        right, s, left = svd(a.T, coerce_signs=False)
        u = left.T
        v = right.T
    else:
        times, r = _factors(a)
        # If A = QR, A has the same singular values and right singular vectors as the small R. The left singular
        # vectors of A are Q times those of R.
        shapes = [(least, least), (least,), (least, columns)]
        u, s, v = _results(_without_threads(decompose, r), "svd", [r], shapes)
        u = times(u)
    if coerce_signs:
        # A pair of singular vectors is determined only up to a common sign.
        signs = elementwise.where(v.sum(axis=-1).real >= 0, 1, -1).astype(s.real.dtype)
        # The extra columns of a square `u` have no matching row in `v`, so they keep their signs.
        more = zeros((*signs.shape[:-1], u.shape[-1] - least), signs.dtype) + 1
        u = u * concatenate([signs[..., :least], more], -1)[..., None, :]
        v = v * signs[..., None]
    return _SVDResult(u, s.real, v)


def svd_compressed(
    a: ArrayLike,
    k: int,
    iterator: str = "power",
    n_power_iter: int = 0,
    n_oversamples: int = 10,
    seed: Any = None,
    compute: bool = False,
    coerce_signs: bool = True,
) -> tuple[Array, Array, Array]:
    """Return an approximation of the `k` greatest singular values and their vectors, by random projections.

    Parameters
    ----------
    a : array_like
        The matrix, which is read piece by piece.
    k : int
        The number of singular values.
    iterator : {"power", "QR"}, default "power"
        Whether iterations only multiply, or also make the vectors orthogonal, which is more exact.
    n_power_iter : int, default 0
        The number of iterations. Each reads the matrix twice; more are needed if singular values decrease slowly.
    n_oversamples : int, default 10
        How many more vectors than `k` to use.
    seed : int or generator, optional
        The seed of the random projection.
    compute : bool, default False
        Whether to compute intermediate results at once.
    coerce_signs : bool, default True
        As in :func:`svd`.

    Examples
    --------
    >>> u, s, v = da.linalg.svd_compressed(da.ones((100, 50), chunks=10), 1, seed=0)
    >>> s.round(6).compute()
    array([70.710678])
    """
    if iterator not in ("power", "QR"):
        raise ValueError(f"iterator must be 'power' or 'QR', not {iterator!r}")
    a = _matrix(a, several=False)
    rows, columns = known_shape(a)
    # The minimum size of 20 is the same as in Dask.
    size = min(max(20, k + n_oversamples), rows, columns)

    def kept(vectors: Array) -> Array:
        return vectors.persist() if compute else vectors

    # Halko, Martinsson, Tropp: Finding structure with randomness (2011), algorithms 4.3 and 4.4.
    state = seed if hasattr(seed, "standard_normal") else random.default_rng(seed)
    space = matmul(a, state.standard_normal(size=(columns, size)).astype(a.real.dtype))
    for number in range(n_power_iter):
        # Without orthogonalization, rounding errors would soon hide all singular vectors except the first.
        if iterator == "QR" or (number and number % 4 == 0):
            space = qr(kept(space))[0]
            space = qr(kept(matmul(a.conj().T, space)))[0]
        else:
            space = matmul(a.conj().T, kept(space))
        space = matmul(a, kept(space))
    q = kept(qr(space)[0])
    u, s, v = svd(matmul(q.conj().T, a), coerce_signs)
    return matmul(q, u[:, :k]), s[:k], v[:k]


def lu(a: ArrayLike) -> tuple[Array, Array, Array]:
    """Return the permutation, lower and upper triangular factors of `a`, as :func:`scipy.linalg.lu` does.

    >>> p, l, u = da.linalg.lu(da.asarray([[1.0, 2.0], [2.0, 2.0]]))
    >>> u.compute()
    array([[2., 2.],
           [0., 1.]])
    """
    a = _matrix(a, is_square=True, several=False)
    size = len(a)

    def factorize(block: NDArray) -> NDArray:
        block[:, :size], swaps = _lapack("getrf", block[:, :size], overwrite_a=True)
        # LAPACK returns a sequence of row swaps, not the permutation.
        order = list(range(size))
        for row, other in enumerate(swaps):
            order[row], order[other] = order[other], order[row]
        block[:, size] = order
        return block

    # L and U overwrite the matrix, and an extra column receives the row permutation.
    packed = _in_place(factorize, "lu", concatenate([a, zeros((size, 1), a.dtype)], 1)) if size else a
    both = packed[:, :size].rechunk(a.chunks)
    order = packed[:, size:].real.T.reshape(size)
    p = (arange(size)[:, None] == order).astype(order.dtype).rechunk(a.chunks)
    return p, tril(both, -1) + eye(size, a.chunks, dtype=both.dtype), triu(both)


def cholesky(a: ArrayLike, lower: bool = False) -> Array:
    """Return the Cholesky factor of a positive definite matrix: the upper one by default, as in dask.

    >>> da.linalg.cholesky(da.asarray([[4.0, 0.0], [0.0, 9.0]])).compute()
    array([[2., 0.],
           [0., 3.]])
    """
    a = _matrix(a, is_square=True)
    if _is_large(a):
        factor = _in_place(lambda a: _lapack("potrf", a, lower=True, overwrite_a=True)[0], "cholesky", a)
    else:
        factor = _result(np.linalg.cholesky, "cholesky", [a], a.shape[-2:])
    return factor if lower else matrix_transpose(factor).conj()


def solve(a: ArrayLike, b: ArrayLike, sym_pos: object = None, assume_a: str = "gen") -> Array:
    """Solve ``a @ x = b``. With ``assume_a="pos"`` the matrix is taken to be positive definite.

    >>> da.linalg.solve(da.eye(2) * 2, da.asarray([2.0, 4.0])).compute()
    array([1., 2.])
    """
    assume_a = "pos" if sym_pos else assume_a
    if assume_a == "gen":
        return _solved(np.linalg.solve, "solve", a, b, "gesv", overwrite_a=True)
    import scipy.linalg  # only some functions need SciPy

    function = functools.partial(scipy.linalg.solve, assume_a=assume_a)
    return _solved(function, "solve", a, b, "posv" if assume_a == "pos" else None, overwrite_a=True)


def _solved(
    function: _Function, name: str, a: ArrayLike, b: ArrayLike, routine: str | None, **flags: bool
) -> Array:
    """Solve systems of equations with `function`, piece by piece; `b` may be a single vector.

    A single large system is solved in place by the LAPACK `routine` instead, if there is one. It gets the `flags`.
    """
    a = _matrix(a, is_square=True)
    b = elementwise.asarray(b)
    if not b.ndim or known_shape(b)[max(b.ndim - 2, 0)] != a.shape[-1]:
        raise ValueError(f"a right-hand side of shape {b.shape} does not fit a matrix of shape {a.shape}")
    b = elementwise.as_inexact(b)
    right = b[:, None] if b.ndim == 1 else b
    if routine and _is_large(a) and b.ndim < 3 and b.size:
        x = _in_place(lambda a, b: _lapack(routine, a, b, overwrite_b=True, **flags)[-1], routine, a, right)
    else:
        batch = np.broadcast_shapes(a.shape[:-2], b.shape[:-2])
        size = a.shape[-1]
        # Concatenate each matrix with its right-hand side, because `_results` can process only one array in pieces.
        both = concatenate([elementwise.broadcast(one, (*batch, *one.shape[-2:])) for one in (a, right)], -1)
        x = _result(lambda both: function(both[..., :size], both[..., size:]), name, [both], right.shape[-2:])
    return x[..., 0] if b.ndim == 1 else x


def solve_triangular(a: ArrayLike, b: ArrayLike, lower: bool = False) -> Array:
    """Solve ``a @ x = b``, where `a` is upper triangular, or lower triangular if `lower` is true.

    >>> da.linalg.solve_triangular(da.asarray([[1.0, 1.0], [0.0, 2.0]]), da.asarray([3.0, 4.0])).compute()
    array([1., 2.])
    """
    import scipy.linalg  # only some functions need SciPy

    function = functools.partial(scipy.linalg.solve_triangular, lower=lower)
    return _solved(function, "solve_triangular", a, b, "trtrs", lower=lower)


def inv(a: ArrayLike) -> Array:
    """Return the inverse of a matrix, as :func:`numpy.linalg.inv` does.

    >>> da.linalg.inv(da.eye(2) * 2).compute()
    array([[0.5, 0. ],
           [0. , 0.5]])
    """
    a = _matrix(a, is_square=True)
    if _is_large(a):
        return solve(a, eye(len(a), a.chunks, dtype=a.dtype))
    return _result(np.linalg.inv, "inv", [a], a.shape[-2:])


def pinv(a: ArrayLike, *, rtol: ArrayLike | None = 1e-15) -> Array:
    """Return the pseudo-inverse of a matrix, as :func:`numpy.linalg.pinv` does.

    Singular values count as zero unless they exceed `rtol` times the largest singular value. ``rtol=None`` has the same
    meaning as in :func:`matrix_rank`.

    >>> da.linalg.pinv(da.asarray([[2.0, 0.0]])).compute()
    array([[0.5],
           [0. ]])
    """
    a = _matrix(a)
    u, s, v = svd(a, coerce_signs=False)
    inverses = elementwise.where(_is_significant(a, s, rtol), 1 / s, 0)
    return matmul(u, inverses[..., None] * v).mT.conj()


def _is_significant(a: Array, values: Array, rtol: ArrayLike | None) -> Array:
    """Whether each singular value of matrices is more than a rounding error."""
    rtol = max(known_shape(a)[-2:]) * np.finfo(a.dtype).eps if rtol is None else rtol
    return values > values[..., :1] * elementwise.asarray(rtol)[..., None]


def det(a: ArrayLike) -> Array:
    """Return the determinant of a matrix, as :func:`numpy.linalg.det` does.

    >>> da.linalg.det(da.eye(3) * 2).round(6).compute()
    np.float64(8.0)
    """
    return _result(np.linalg.det, "det", [_matrix(a, is_square=True)], ())


def slogdet(a: ArrayLike) -> _SlogdetResult:
    """Return the sign of the determinant and its logarithm, as :func:`numpy.linalg.slogdet` does.

    >>> sign, logarithm = da.linalg.slogdet(da.eye(3))
    >>> sign.compute(), logarithm.compute()
    (np.float64(1.0), np.float64(0.0))
    """
    sign, logarithm = _results(np.linalg.slogdet, "slogdet", [_matrix(a, is_square=True)], [(), ()])
    return _SlogdetResult(sign, logarithm.real)


def _of_triangle(function: _Function, triangle: str) -> _Function:
    """Bind `UPLO`, which tells a NumPy function to read the lower or the upper triangle of symmetric matrices."""
    if triangle not in ("L", "U", "l", "u"):
        raise ValueError(f"UPLO must be 'L' or 'U', not {triangle!r}")
    return functools.partial(function, UPLO=triangle)


def eigh(a: ArrayLike, UPLO: str = "L") -> _EighResult:  # noqa: N803 - NumPy's own name
    """Return the eigenvalues and eigenvectors of a symmetric matrix, as :func:`numpy.linalg.eigh` does.

    >>> values, vectors = da.linalg.eigh(da.asarray([[2.0, 0.0], [0.0, 1.0]]))
    >>> values.compute()
    array([1., 2.])
    """
    a = _matrix(a, is_square=True)
    values, vectors = _results(_of_triangle(np.linalg.eigh, UPLO), "eigh", [a], [a.shape[-1:], a.shape[-2:]])
    return _EighResult(values.real, vectors)


def lstsq(a: ArrayLike, b: ArrayLike) -> tuple[Array, Array, Array, Array]:
    """Solve ``a @ x = b`` by least squares.

    Return `x`, the squared norms of the residuals ``b - a @ x``, the rank of `a`, and the singular values of `a`.

    As in Dask, the residual norms are returned even if `a` does not have full rank.

    >>> x, squares, rank, s = da.linalg.lstsq(da.ones((4, 1)), da.asarray([1.0, 2.0, 3.0, 4.0]))
    >>> x.round(6).compute(), squares.round(6).compute(), rank.compute()
    (array([2.5]), array([5.]), np.int64(1))
    """
    a = _matrix(a, several=False)
    b = elementwise.asarray(b)
    if math.isnan(a.size * b.size):
        return dispatch(lstsq, a, b)
    rows, columns = known_shape(a)
    if b.ndim not in (1, 2) or known_shape(b)[0] != rows:
        raise ValueError(f"a right-hand side of shape {b.shape} does not fit a matrix of shape {a.shape}")
    # With A = QR, the problem becomes Rx = Qᴴb, which is small no matter how many rows A has. Like NumPy,
    # solve and determine the rank in double precision, and round only the results.
    dtype = np.result_type(a.dtype, b.dtype)
    real = np.finfo(dtype).dtype
    a = elementwise.astype(a, np.result_type(a.dtype, np.float64))
    q, r = qr(a)
    # Use NumPy's default `rcond` for `a`. Its default for R would be smaller, because R has fewer rows.
    limit = np.finfo(a.dtype).eps * max(rows, columns)

    def solve_small(r: NDArray, b: NDArray) -> list[ArrayLike]:
        x, _, rank, s = np.linalg.lstsq(r, b, rcond=limit)
        return [x, rank, s]

    shapes = [(columns, *b.shape[1:]), (), (min(rows, columns),)]
    x, rank, s = _results(solve_small, "lstsq", [r, dot(q.conj().T, b)], shapes)
    x = x.rechunk((-1, *b.chunks[1:]))
    squares = (abs(b - dot(a, x)) ** 2).sum(axis=0, keepdims=b.ndim == 1)
    return x.astype(dtype), squares.astype(real), rank.real.astype(int), s.real.astype(real)


def norm(x: ArrayLike, ord: Any = None, axis: Axes = None, keepdims: bool = False) -> Array:  # noqa: A002 - NumPy's own name
    """Return a norm of vectors or matrices, as :func:`numpy.linalg.norm` does.

    >>> da.linalg.norm(da.asarray([3.0, 4.0])).compute()
    np.float64(5.0)
    """
    x = elementwise.as_inexact(elementwise.asarray(x))
    axes = axes_of(axis, x.ndim)
    if len(axes) not in (1, 2) and (axis is not None or ord is not None):
        raise ValueError("Improper number of dimensions to norm.")
    if ord is None or (ord == "fro" and len(axes) == 2) or (ord == 2 and len(axes) == 1):
        return elementwise.apply(np.sqrt, squares(x, axes).sum(axes, keepdims=keepdims))
    if len(axes) == 1:
        if isinstance(ord, str):
            raise ValueError(f"Invalid norm order {ord!r} for vectors")
        size = abs(x)
        if abs(ord) == math.inf:
            return size.max(axes, keepdims, initial=0) if ord > 0 else size.min(axes, keepdims)
        if ord == 0:
            return reductions.sum((x != 0).astype(size.dtype), axes, keepdims=keepdims)
        return reductions.sum(size ** float(ord), axes, keepdims=keepdims) ** (1 / float(ord))
    if ord in (1, -1, math.inf, -math.inf):
        first, second = axes if abs(ord) == 1 else axes[::-1]
        sums = reductions.sum(abs(x), first, keepdims=True)
        norms = sums.max(second, True, initial=0) if ord > 0 else sums.min(second, True)
        return norms if keepdims else norms.squeeze(axes)
    if ord not in (2, -2, "nuc"):
        raise ValueError("Invalid norm order for matrices.")
    # `ord=2` is the largest singular value, and `ord=-2` is the smallest. `svdvals` returns the largest first.
    values = svdvals(moveaxis(x, axes, (-2, -1)))
    norms = values.sum(axis=-1) if ord == "nuc" else values[..., 0 if ord == 2 else -1]
    return norms[tuple(None if one in axes else slice(None) for one in range(x.ndim))] if keepdims else norms


# ── Names of the array API standard ──────────────────────────────────────────────────────────────────────────────────


def eigvalsh(a: ArrayLike, UPLO: str = "L") -> Array:  # noqa: N803 - NumPy's own name
    """Return the eigenvalues of a symmetric matrix, as :func:`numpy.linalg.eigvalsh` does.

    >>> da.linalg.eigvalsh(da.asarray([[2.0, 0.0], [0.0, 1.0]])).compute()
    array([1., 2.])
    """
    a = _matrix(a, is_square=True)
    return _result(_of_triangle(np.linalg.eigvalsh, UPLO), "eigvalsh", [a], a.shape[-1:]).real


def svdvals(a: ArrayLike) -> Array:
    """Return the singular values of a matrix.

    >>> da.linalg.svdvals(da.asarray([[3.0, 0.0], [0.0, 4.0]])).compute()
    array([4., 3.])
    """
    return svd(a)[1]


def matrix_rank(a: ArrayLike, *, rtol: ArrayLike | None = None) -> Array:
    """Return the number of singular values that exceed `rtol` times the largest one.

    >>> da.linalg.matrix_rank(da.ones((3, 2))).compute()
    np.int64(1)
    """
    a = _matrix(a)
    return _is_significant(a, svdvals(a), rtol).sum(axis=-1)


def diagonal(x: ArrayLike, /, *, offset: int = 0) -> Array:
    """Return a diagonal of the last two axes, as :func:`numpy.linalg.diagonal` does.

    >>> da.linalg.diagonal(da.ones((5, 3, 4))).shape
    (5, 3)
    """
    return _diagonal(x, offset, -2, -1)


def trace(x: ArrayLike, /, *, offset: int = 0, dtype: DTypeLike | None = None) -> Array:
    """Return the sum of a diagonal of the last two axes, as :func:`numpy.linalg.trace` does.

    >>> da.linalg.trace(da.ones((5, 3, 4))).compute()
    array([3., 3., 3., 3., 3.])
    """
    return diagonal(x, offset=offset).sum(axis=-1, dtype=dtype)


def matrix_power(x: ArrayLike, n: int, /) -> Array:
    """Return a power of square matrices, as :func:`numpy.linalg.matrix_power` does.

    >>> da.linalg.matrix_power(da.asarray([[1, 1], [0, 1]]), 5).compute()
    array([[1, 5],
           [0, 1]])
    """
    x = elementwise.asarray(x)
    _matrix(x, is_square=True)
    factor = inv(x) if n < 0 else x
    # Use repeated squaring. The last square is unused, but it is lazy and so costs nothing.
    powers = []
    for digit in reversed(f"{abs(n):b}"):
        if digit == "1":
            powers.append(factor)
        factor = matmul(factor, factor)
    if not powers:
        return elementwise.broadcast(eye(x.shape[-1], dtype=x.dtype), x.shape)
    return functools.reduce(matmul, powers).copy()


def cross(x1: ArrayLike, x2: ArrayLike, /, *, axis: int = -1) -> Array:
    """Return the cross products of vectors of three elements, as :func:`numpy.linalg.cross` does.

    >>> da.linalg.cross(da.asarray([1, 0, 0]), da.asarray([0, 1, 0])).compute()
    array([0, 0, 1])
    """
    a, b = (moveaxis(one, axis, -1) for one in (x1, x2))
    if a.shape[-1] != 3 or b.shape[-1] != 3:
        raise ValueError(f"the vectors must have three elements, not {a.shape[-1]} and {b.shape[-1]}")
    turns = [(1, 2), (2, 0), (0, 1)]
    return stack([a[..., i] * b[..., j] - a[..., j] * b[..., i] for i, j in turns], axis)


def matrix_norm(x: ArrayLike, /, *, keepdims: bool = False, ord: float | str | None = "fro") -> Array:  # noqa: A002 - NumPy's own name
    """Return the norm of matrices, which are in the last two axes.

    >>> da.linalg.matrix_norm(da.ones((2, 2))).compute()
    np.float64(2.0)
    """
    return norm(x, ord, (-2, -1), keepdims)


def vector_norm(
    x: ArrayLike,
    /,
    *,
    axis: Axes = None,
    keepdims: bool = False,
    ord: float | str | None = 2,  # noqa: A002 - NumPy's own name
) -> Array:
    """Return the norm of vectors; by default that of all elements.

    >>> da.linalg.vector_norm(da.ones((2, 2))).compute()
    np.float64(2.0)
    """
    x = elementwise.asarray(x)
    if isinstance(axis, (int, np.integer)):
        return norm(x, ord, axis, keepdims)
    axes = axes_of(axis, x.ndim)
    others = [one for one in range(x.ndim) if one not in axes]
    shape = [*(x.shape[one] for one in others), math.prod(known_shape(x)[one] for one in axes)]
    norms = norm(x.transpose([*others, *axes]).reshape(shape), ord, -1)
    return norms.reshape([1 if one in axes else n for one, n in enumerate(x.shape)]) if keepdims else norms
