"""Random arrays: each element depends on the seed and its position, not on chunks or threads.

The engine draws uniform and normal numbers and integers. NumPy draws the other distributions, in blocks that
depend only on the shape.

Examples
--------
>>> import coterie.array as da
>>> rng = da.random.default_rng(7)
>>> x = rng.normal(10, 2, size=(1000, 1000), chunks=(100, 1000))
>>> abs(float(x.mean()) - 10) < 0.01
True
"""

from __future__ import annotations

import math
from collections.abc import Callable
from inspect import Parameter, Signature
from numbers import Integral
from typing import TYPE_CHECKING, Any, TypeAlias, cast

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls, chunking
from coterie.array._core.base import Array, arrays_in, from_node, known_shape, with_chunks
from coterie.array._core.expressions import Region
from coterie.array._core.memory import snapshots
from coterie.array._core.types import ArrayLike, ChunksLike, DType, DTypeLike, NDArray, ShapeLike
from coterie.array._routines.arguments import as_shape, key_along, template_of
from coterie.array._routines.elementwise import asarray, astype, broadcast
from coterie.array._runtime.foreign import admit

__all__ = [
    "Generator",
    "RandomState",
    "choice",
    "default_rng",
    "normal",
    "permutation",
    "randint",
    "random",
    "random_sample",
    "seed",
    "standard_normal",
    "uniform",
]

# The parameters and defaults of each distribution that is delegated to NumPy. `size` and `chunks` come after these.
_PARAMETERS = {
    "beta": "a b",
    "binomial": "n p",
    "chisquare": "df",
    "exponential": "scale=1",
    "f": "dfnum dfden",
    "gamma": "shape scale=1",
    "geometric": "p",
    "gumbel": "loc=0 scale=1",
    "hypergeometric": "ngood nbad nsample",
    "laplace": "loc=0 scale=1",
    "logistic": "loc=0 scale=1",
    "lognormal": "mean=0 sigma=1",
    "logseries": "p",
    "multinomial": "n pvals",
    "multivariate_hypergeometric": "colors nsample",
    "negative_binomial": "n p",
    "noncentral_chisquare": "df nonc",
    "noncentral_f": "dfnum dfden nonc",
    "pareto": "a",
    "poisson": "lam=1",
    "power": "a",
    "rayleigh": "scale=1",
    "standard_cauchy": "",
    "standard_exponential": "",
    "standard_gamma": "shape",
    "standard_t": "df",
    "triangular": "left mode right",
    "vonmises": "mu kappa",
    "wald": "mean scale",
    "weibull": "a",
    "zipf": "a",
}
# The optional parameters that follow `size` and `chunks`, with NumPy's defaults.
_OPTIONS: dict[str, dict[str, object]] = {
    "standard_exponential": {"dtype": np.float64, "method": "zig"},
    "standard_gamma": {"dtype": np.float64},
    "multivariate_hypergeometric": {"method": "marginals"},
}
# The distributions of whole numbers.
_WHOLE = {"binomial", "geometric", "hypergeometric", "logseries", "negative_binomial", "poisson", "zipf"}
# The approximate number of elements per block. Each block is drawn by one NumPy call.
_BLOCK = 1 << 17
# The shape to draw. With None, it is the broadcast shape of the parameters.
_Size: TypeAlias = ShapeLike | None


def _shape(size: _Size, *parameters: Any) -> tuple[int, ...]:
    """Return the shape to draw: `size`, or that to which the parameters are broadcast together."""
    shapes = [np.shape(one) for one in parameters]
    if size is None:
        return np.broadcast_shapes(*shapes)
    shape = tuple(map(int, as_shape(size)))
    if np.broadcast_shapes(shape, *shapes) != shape:
        raise ValueError(
            f"Output size {shape} is not compatible with broadcast dimensions of inputs {shapes}."
        )
    return shape


def _seed(given: Any) -> int:
    if isinstance(given, np.random.RandomState):
        given = given._bit_generator  # noqa: SLF001 - NumPy has no public accessor
    if isinstance(given, (np.random.BitGenerator, np.random.Generator)):
        # Draw the seed from the generator, so that each use of the same generator gives different numbers.
        return int(np.random.default_rng(given).integers(2**64, dtype=np.uint64, endpoint=False))
    sequence = given if isinstance(given, np.random.SeedSequence) else np.random.SeedSequence(given)
    return int(sequence.generate_state(1, np.uint64)[0])


class Generator:
    """A generator of random arrays.

    Parameters
    ----------
    seed : int or sequence of int, optional
        The same seed draws the same arrays, whatever their chunks are. It may also be a seed sequence, or a
        generator of NumPy's.

    Examples
    --------
    >>> one, other = (da.random.Generator(3).random(4, chunks=chunks) for chunks in (1, 4))
    >>> bool((one == other).all())
    True
    """

    def __init__(self, seed: Any = None) -> None:
        self._seed = _seed(seed)
        self._draws = iter(range(1 << 62))  # `itertools.count` cannot be pickled from Python 3.14 on

    def _draw(self, law: str, size: _Size, chunks: ChunksLike, bound: int = 0) -> Array:
        shape = _shape(size)
        # Each array is assigned its own random stream now, so computing it twice gives the same numbers.
        drawn = ArrayNode.random(list(shape), law, bound, self._seed, next(self._draws))
        kind = np.dtype(np.uint64 if law == "integers" else float)
        return from_node(drawn, chunking.normalize(chunks, shape, kind), kind)

    def random(self, size: _Size = None, dtype: DTypeLike = float, chunks: ChunksLike = "auto") -> Array:
        """Draw floats from the interval ``[0, 1)``."""
        if np.dtype(dtype) not in (np.float32, np.float64):
            raise TypeError(f"Unsupported dtype {np.dtype(dtype)!r} for random")
        if np.dtype(dtype) == np.float32:
            # Draw only the 24 bits that a float32 holds, because a number with more bits could round up to 1.
            return astype(self._draw("integers", size, chunks, 1 << 24), np.float32) * np.float32(2**-24)
        return self._draw("uniform", size, chunks)

    def uniform(
        self, low: Any = 0.0, high: Any = 1.0, size: _Size = None, chunks: ChunksLike = "auto"
    ) -> Array:
        """Draw floats from the interval ``[low, high)``."""
        low, high = (one if np.ndim(one) == 0 else asarray(one) for one in (low, high))
        return self._draw("uniform", _shape(size, low, high), chunks) * (high - low) + low

    def standard_normal(
        self, size: _Size = None, dtype: DTypeLike = float, chunks: ChunksLike = "auto"
    ) -> Array:
        """Draw from the normal distribution with mean 0 and standard deviation 1."""
        if np.dtype(dtype) not in (np.float32, np.float64):
            raise TypeError(f"Unsupported dtype {np.dtype(dtype)!r} for standard_normal")
        return astype(self._draw("normal", size, chunks), dtype)

    def normal(
        self, loc: Any = 0.0, scale: Any = 1.0, size: _Size = None, chunks: ChunksLike = "auto"
    ) -> Array:
        """Draw from the normal distribution with mean `loc` and standard deviation `scale`."""
        if not isinstance(scale := admit(scale), Array) and np.any(np.less(scale, 0)):
            raise ValueError("scale < 0")
        loc, scale = (one if np.ndim(one) == 0 else asarray(one) for one in (loc, scale))
        return self._draw("normal", _shape(size, loc, scale), chunks) * scale + loc

    def integers(
        self,
        low: Any,
        high: Any = None,
        size: _Size = None,
        dtype: DTypeLike = np.int64,
        endpoint: bool = False,
        chunks: ChunksLike = "auto",
    ) -> Array:
        """Draw integers from ``[low, high)``, or from ``[0, low)`` if `high` is None."""
        if high is None:
            high = low
            low = 0
        kind: DType = np.dtype(dtype)
        if np.ndim(low) or np.ndim(high):
            return self._other("integers", (low, high), size, chunks, dtype=kind, endpoint=endpoint)
        bound = int(high) - int(low) + int(endpoint)
        if bound <= 0:
            raise ValueError("low >= high")
        limits = (0, 1) if kind.kind == "b" else (np.iinfo(kind).min, np.iinfo(kind).max)
        if int(low) < limits[0] or int(low) + bound - 1 > limits[1]:
            raise ValueError(f"low or high is out of bounds for {kind}")
        if bound > 2**63:
            raise ValueError(f"the range has {bound} integers; at most 2**63 are supported")
        drawn = self._draw("integers", size, chunks, bound)
        if kind.kind == "b":
            return astype(drawn + np.uint64(low), bool)
        # The drawn offset may overflow a signed dtype. That is harmless, because adding `low` wraps it back into range.
        return astype(drawn, kind) + kind.type(low)

    def choice(
        self,
        a: Any,
        size: _Size = None,
        replace: bool = True,
        p: ArrayLike | None = None,
        axis: int = 0,
        shuffle: bool = True,
        chunks: ChunksLike = "auto",
    ) -> Array:
        """Draw random elements of `a`, or of ``range(a)``."""
        shape = _shape(size)
        array = None if isinstance(a, Integral) else asarray(a)
        if array is not None and not array.ndim:
            raise ValueError("a must be a sequence or an integer, not a single value")
        length = int(a) if array is None else known_shape(array)[axis]
        if length <= 0 < min(shape, default=1):
            raise ValueError("a must be a positive integer unless no samples are taken")
        if replace and p is None:
            indices = self.integers(0, max(length, 1), size, chunks=chunks)
        else:
            indices = self._drawn_indices(length, shape, replace, p, shuffle)
            indices = with_chunks(indices, chunking.normalize(chunks, shape, indices.dtype))
        return indices if array is None else array[key_along(axis % array.ndim, indices)]

    def _drawn_indices(
        self, length: int, shape: tuple[int, ...], replace: bool, p: ArrayLike | None, shuffle: bool
    ) -> Array:
        """Draw the indices for :meth:`choice` in one NumPy call, because they are weighted or must be distinct."""
        # Take the stream number now and not in `pick`, so that every computation of the array draws the same indices.
        draw = next(self._draws)
        count = math.prod(shape)
        if not replace and count > length:
            raise ValueError("Cannot take a larger sample than population when replace is False")
        weights = [] if p is None else [asarray(p)]
        if weights and weights[0].shape != (length,):
            raise ValueError("a and p must have same size")
        if weights and not isinstance(admit(p), Array):
            # Make a trial call, so that NumPy rejects invalid weights now.
            self._numpy((), draw).choice(length, 0, replace=replace, p=np.asarray(p))

        def pick(weights: NDArray | None = None) -> NDArray:
            indices = self._numpy((), draw).choice(length, count, replace=replace, p=weights, shuffle=shuffle)
            return indices.reshape(shape)

        return calls.whole(pick, "choice", weights, tuple((length,) for length in shape), np.int64)

    def permutation(self, x: Any, axis: int = 0) -> Array:
        """Return the elements of `x`, or of ``range(x)``, in random order along an axis."""
        array = None if isinstance(x, Integral) else asarray(x)
        generator = self._numpy((), next(self._draws))
        order = generator.permutation(int(x) if array is None else known_shape(array)[axis])
        return asarray(order) if array is None else array[key_along(axis % array.ndim, order)]

    def _numpy(self, block: tuple[int, ...], draw: int) -> np.random.Generator:
        # Each block has an independent stream, so blocks can be drawn in any order and on any thread.
        return np.random.default_rng(np.random.SeedSequence((self._seed, draw), spawn_key=block))

    def _other(
        self, name: str, parameters: tuple[Any, ...], size: _Size, chunks: ChunksLike, **options: object
    ) -> Array:
        """Draw from a distribution with NumPy, in blocks that depend only on the shape."""
        default = np.int64 if name in _WHOLE or name.startswith("multi") else np.float64
        dtype = cast("DTypeLike", options.get("dtype", default))
        inner: tuple[int, ...] = ()
        # The multivariate distributions draw a vector for each element. The vectors form the last axis, and are as
        # long as the parameter `colors` or `pvals`.
        if name.startswith("multi"):
            parameters = tuple(np.asarray(admit(one)).copy()[()] for one in parameters)
            inner = (len(parameters[0 if name.endswith("hypergeometric") else 1]),)
            shape = _shape(size)
        else:
            parameters = tuple(asarray(one) if np.ndim(one) else snapshots(admit(one)) for one in parameters)
            shape = _shape(size, *parameters)
        arrays = arrays_in(parameters)
        with_blocks = template_of(parameters)
        if not arrays:
            # Make a trial call, so that NumPy rejects invalid parameters now rather than at compute time.
            getattr(np.random.default_rng(0), name)(*parameters, size=1, **options)
        # Choose the blocks from the shape alone, so that the random numbers do not depend on `chunks`.
        cuts: list[list[int]] = []
        left = max(math.prod(shape) // _BLOCK, 1)
        for length in shape:
            pieces = min(left, max(length, 1))
            cuts.append([piece * length // pieces for piece in range(pieces + 1)])
            left = -(-left // pieces)
        draw = next(self._draws)

        def fill(block: tuple[int, ...], region: Region, blocks: list[NDArray]) -> NDArray:
            lengths = [end - start for start, end in region[: len(shape)]]
            return getattr(self._numpy(block, draw), name)(*with_blocks(blocks), size=lengths, **options)

        cuts += [[0, length] for length in inner]
        inputs = [(broadcast(array, shape), list(range(len(shape)))) for array in arrays]
        parts = (*chunking.normalize(chunks, shape, np.dtype(dtype)), *((length,) for length in inner))
        return calls.on_blocks(fill, name, inputs, cuts, dtype, parts)

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Callable[..., Array]: ...

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of chunked arrays, state {self._seed:#018x}>"


def _distribution(name: str, text: str) -> Callable[..., Array]:
    parts = [part.partition("=") for part in text.split()]
    defaults: dict[str, object] = {one: float(value) if value else Parameter.empty for one, _, value in parts}
    count = len(defaults)
    defaults |= {"size": None, "chunks": "auto", **_OPTIONS.get(name, {})}
    kind = Parameter.POSITIONAL_OR_KEYWORD
    signature = Signature([Parameter(one, kind, default=value) for one, value in defaults.items()])

    def draw(self: Generator, *args: object, **named: object) -> Array:
        try:
            given = signature.bind(*args, **named)
        except TypeError as error:
            raise TypeError(f"{name}(): {error}") from None
        given.apply_defaults()
        # The distribution's parameters come first, followed by `size`, `chunks` and the options.
        return self._other(name, given.args[:count], **dict(list(given.arguments.items())[count:]))

    draw.__name__ = name
    draw.__qualname__ = f"Generator.{name}"
    draw.__doc__ = f"""Draw from the distribution of :meth:`numpy.random.Generator.{name}`."""
    draw.__signature__ = Signature([Parameter("self", kind), *signature.parameters.values()])  # type: ignore[attr-defined]
    return draw


for _name, _text in _PARAMETERS.items():
    setattr(Generator, _name, _distribution(_name, _text))


class RandomState(Generator):
    """A generator with the method names of the older :class:`numpy.random.RandomState`.

    Examples
    --------
    >>> da.random.RandomState(1).randint(0, 10, size=3).shape
    (3,)
    """

    def random_sample(self, size: _Size = None, chunks: ChunksLike = "auto") -> Array:
        """Draw floats from the interval ``[0, 1)``."""
        return self.random(size, chunks=chunks)

    def randint(
        self,
        low: ArrayLike,
        high: ArrayLike | None = None,
        size: _Size = None,
        chunks: ChunksLike = "auto",
        dtype: DTypeLike = int,
    ) -> Array:
        """Draw integers from ``[low, high)``, or from ``[0, low)`` if `high` is None."""
        return self.integers(low, high, size, dtype, chunks=chunks)

    def random_integers(
        self, low: ArrayLike, high: ArrayLike | None = None, size: _Size = None, chunks: ChunksLike = "auto"
    ) -> Array:
        """Draw integers from ``[low, high]``, or from ``[1, low]`` if `high` is None."""
        if high is None:
            high = low
            low = 1
        return self.integers(low, high, size, endpoint=True, chunks=chunks)

    def tomaxint(self, size: _Size = None, chunks: ChunksLike = "auto") -> Array:
        """Draw integers from 0 to 2⁶³ − 1."""
        return self.integers(0, 2**63 - 1, size, endpoint=True, chunks=chunks)

    def seed(self, seed: Any = None) -> None:
        """Restart the generator with another seed."""
        Generator.__init__(self, seed)


def default_rng(seed: Any = None) -> Generator:
    """Create a generator from a seed; an existing generator is returned unchanged.

    >>> da.random.default_rng(1).integers(0, 10, size=5).dtype
    dtype('int64')
    """
    return seed if isinstance(seed, Generator) else Generator(seed)


_shared = RandomState()


def seed(seed: Any = None) -> None:
    """Restart the generator behind the functions of this module with a seed.

    >>> da.random.seed(5)
    """
    _shared.seed(seed)


def random(size: _Size = None, chunks: ChunksLike = "auto") -> Array:
    """Draw floats from the interval ``[0, 1)``.

    >>> da.random.random((2, 3)).shape
    (2, 3)
    """
    return _shared.random(size, chunks=chunks)


random_sample = random


def uniform(
    low: ArrayLike = 0.0, high: ArrayLike = 1.0, size: _Size = None, chunks: ChunksLike = "auto"
) -> Array:
    """Draw floats from the interval ``[low, high)``.

    >>> bool((da.random.uniform(5, 6, size=10) >= 5).all())
    True
    """
    return _shared.uniform(low, high, size, chunks)


def normal(
    loc: ArrayLike = 0.0, scale: ArrayLike = 1.0, size: _Size = None, chunks: ChunksLike = "auto"
) -> Array:
    """Draw from the normal distribution.

    >>> da.random.normal(0, 1, size=10, chunks=5).numblocks
    (2,)
    """
    return _shared.normal(loc, scale, size, chunks)


def standard_normal(size: _Size = None, chunks: ChunksLike = "auto") -> Array:
    """Draw from the normal distribution with mean 0 and standard deviation 1.

    >>> da.random.standard_normal(10).dtype
    dtype('float64')
    """
    return _shared.standard_normal(size, chunks=chunks)


def randint(
    low: ArrayLike,
    high: ArrayLike | None = None,
    size: _Size = None,
    chunks: ChunksLike = "auto",
    dtype: DTypeLike = int,
) -> Array:
    """Draw integers from ``[low, high)``, or from ``[0, low)`` if `high` is None.

    >>> bool((da.random.randint(3, size=10) < 3).all())
    True
    """
    return _shared.randint(low, high, size, chunks, dtype)


def choice(
    a: ArrayLike,
    size: _Size = None,
    replace: bool = True,
    p: ArrayLike | None = None,
    chunks: ChunksLike = "auto",
) -> Array:
    """Draw random elements of `a`, or of ``range(a)``.

    >>> da.random.choice([5, 5], size=3).compute()
    array([5, 5, 5])
    """
    return _shared.choice(a, size, replace, p, chunks=chunks)


def permutation(x: ArrayLike) -> Array:
    """Return the elements of `x`, or of ``range(x)``, in random order.

    >>> sorted(da.random.permutation(3).compute().tolist())
    [0, 1, 2]
    """
    return _shared.permutation(x)


if not TYPE_CHECKING:

    def __getattr__(name: str) -> Callable[..., Array]:
        """Return the function that draws from one of the other distributions."""
        if name in _PARAMETERS or name in ("random_integers", "integers"):
            return getattr(_shared, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
