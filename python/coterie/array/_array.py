"""The chunked array class. Its methods call all subpackages."""

from __future__ import annotations

import functools
import math
import operator
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import MethodType, ModuleType
from typing import Any, ClassVar, SupportsIndex, TypeVar, cast

import numpy as np

from coterie._base.borrowed import dask as borrowed_dask
from coterie._distributed import layers
from coterie.array import standard
from coterie.array._core import adapters, base, calls, chunking, explaining, interface, misfits
from coterie.array._core.masks import has_mask, has_masked_item, is_masked
from coterie.array._core.resolver import boxed
from coterie.array._core.state import BaseArray
from coterie.array._core.types import ArrayLike, ChunksLike, DTypeLike, Function, NDArray, Shape
from coterie.array._core.validation import ShapeError
from coterie.array._dask import collection as dask, disguise as dask_disguise, tasks as dask_tasks
from coterie.array._dask.adapter import DaskAdapter
from coterie.array._dask.collection import from_dask
from coterie.array._interop import picture, protocols, xarray_hooks
from coterie.array._io import files, storing
from coterie.array._routines import (
    blocks,
    creation,
    elementwise,
    indexing,
    mask_rules,
    masking,
    order_statistics,
    overlap,
    products,
    reductions,
    shapes,
)
from coterie.array._routines.arguments import axes_of
from coterie.array._runtime import foreign, running

_T = TypeVar("_T")
_Operator = Callable[["Array", Any], "Array"]


def _operator(name: str, ufunc: np.ufunc, is_reflected: bool = False) -> _Operator:
    """Return the method for a binary operator that applies a ufunc. If reflected, the array is the right operand."""

    def method(self: Array, other: interface.Operand) -> Array:
        # NotImplemented makes Python try the other operand's method, so xarray and pandas objects keep their labels.
        if not elementwise.is_operand(other):
            return NotImplemented
        operands = (other, self) if is_reflected else (self, other)
        return elementwise.apply(ufunc, *operands)

    method.__name__ = name
    method.__qualname__ = f"Array.{name}"
    return method


def _operators(name: str, ufunc: np.ufunc) -> tuple[_Operator, _Operator]:
    """Return a binary operator's method and its reflected method: for "add", `__add__` and `__radd__`."""
    return _operator(f"__{name}__", ufunc), _operator(f"__r{name}__", ufunc, is_reflected=True)


def _without_matrices(operator: _Operator, is_reflected: bool) -> _Operator:
    """Make ``*`` refuse an `np.matrix` if NumPy would compute a matrix product that has other elements."""

    @functools.wraps(operator)
    def checked(self: Array, other: Any) -> Any:
        operands = (other, self) if is_reflected else (self, other)
        if isinstance(other, np.matrix) and _has_matrix_product(*operands):
            raise TypeError("* is ambiguous for a numpy.matrix; use @ for the matrix product, or np.multiply")
        return operator(self, other)

    return checked


def _has_matrix_product(left: Any, right: Any) -> bool:
    """Whether the shapes allow a product of matrices with several terms in each sum. A vector counts as a row."""
    columns = left.shape[-1] if left.ndim else 1
    rows = right.shape[-2] if right.ndim > 1 else 1
    return bool(columns == rows != 1) or math.isnan(columns + rows)


class _InstallsHooks:
    """A method that installs the xarray hooks when it is looked up on an instance. NumPy looks on the class."""

    def __init__(self, method: Function) -> None:
        self._method = method

    def __get__(self, array: Array | None, owner: type | None = None) -> Callable[..., Any]:
        if array is None:
            return self._method
        xarray_hooks.install()  # xarray looks this attribute up on every array that it receives.
        return MethodType(self._method, array)


class Array(BaseArray):
    """A lazy array, divided into chunks.

    Operations return a new array at once and compute nothing. :meth:`compute` evaluates the whole expression on all
    CPUs, and keeps intermediate results out of memory where it can. The functions of :mod:`coterie.array`, and many of
    NumPy's, return lazy arrays, too. The constructor is meant only for task graphs that were written for
    ``dask.array.Array``, and Dask runs those graphs.

    Attributes
    ----------
    chunks : tuple of tuple of int
        The lengths of the chunks along each axis. They matter only to functions that work on chunks.
    dtype : numpy.dtype
        The type of the elements.

    Notes
    -----
    Dask's functions see one task for each chunk. If the chunks share work, as in ``x - x.mean()``, one task
    computes them all. Likewise, if several arrays in a call of ``dask.compute`` or ``dask.persist`` share a source
    or a function, one task computes them together. That task follows the call's ``num_workers``. It also tries to
    stay within the call's ``memory_limit``, but exceeds the limit rather than raise an error.

    Results have Dask's chunks, except after assignments, ``out=``, flattened cumulative sums, ``unique``,
    ``linalg``, ``stats``, ``percentile``, ``coarsen`` and xarray's groupings. ``roll``, ``fftshift`` and
    ``ifftshift`` keep their input's chunks.

    Examples
    --------
    >>> x = da.arange(1_000_000, chunks=100_000)
    >>> ((x - x.mean()) ** 2).mean()
    coterie.array<shape=(), dtype=float64, chunksize=()>
    >>> ((x - x.mean()) ** 2).mean().compute()
    np.float64(83333333333.25)
    """

    # Arrays are unhashable, as in NumPy, because `==` compares element by element.
    __hash__: ClassVar[None] = None  # type: ignore[assignment]
    _baseclass = np.ndarray  # The class that numpy.ma expects for the data under a mask.

    def __init__(
        self,
        dask: object,
        name: str,
        chunks: Any,
        dtype: Any = None,
        meta: object = None,
        shape: object = None,
    ) -> None:
        from dask.array import Array as DaskArray

        built = from_dask(DaskArray(dask, name, chunks, dtype, meta, shape))
        self.chunks = built.chunks
        self.dtype = built.dtype
        self._state = base.State(None, None)
        base.assign(self, built)

    # ── Shape and representation ─────────────────────────────────────────────────────────────────────────────────────

    @property
    def shape(self) -> Shape:
        """The length along each axis; nan where it is not known yet. Lengths that come from Dask are computed now."""
        if self._state.unresolved is not None and base.is_called_by_program():
            base.try_counting(self)
        return tuple(map(sum, self.chunks))

    @property
    def ndim(self) -> int:
        """The number of axes."""
        return len(self.chunks)

    @property
    def size(self) -> Any:
        """The number of elements."""
        if self._state.unresolved is not None and base.is_called_by_program():
            base.try_counting(self)
        return math.prod(self.shape)

    @property
    def itemsize(self) -> int:
        """The size of an element in bytes."""
        return self.dtype.itemsize

    @property
    def nbytes(self) -> Any:
        """The size of all elements in bytes."""
        if self._state.unresolved is not None and base.is_called_by_program():
            base.try_counting(self)
        return self.size * self.itemsize

    @property
    def numblocks(self) -> tuple[int, ...]:
        """The number of chunks along each axis."""
        return tuple(map(len, self.chunks))

    @property
    def npartitions(self) -> int:
        """The number of chunks."""
        return math.prod(self.numblocks)

    @property
    def chunksize(self) -> Shape:
        """The length of the longest chunk along each axis."""
        return tuple(map(max, self.chunks))

    def __len__(self) -> int:
        if not self.chunks:
            raise TypeError("len() of a zero-dimensional array")
        # Only the first axis needs a known length, so `len()` still works after a boolean index on another axis.
        length = self.shape[0]
        # `known_shape` raises an error if the length is unknown.
        return base.known_shape(self)[0] if math.isnan(length) else int(length)

    def __repr__(self) -> str:
        return f"coterie.array<shape={self.shape}, dtype={self.dtype}, chunksize={self.chunksize}>"

    def _repr_inline_(self, _width: int) -> str:
        # Used by xarray, which would otherwise label this as a Dask array.
        return f"coterie.array<chunksize={self.chunksize}>"

    def _repr_html_(self) -> str:
        return picture.html(self.chunks, self.dtype)

    def to_svg(self, size: int = 200) -> str:
        """Draw the chunks as an SVG image, as notebooks show them.

        Parameters
        ----------
        size : int, default 200
            The length of the longest side in pixels.
        """
        return picture.svg(self.chunks, size)

    def visualize(self, filename: str | None = "mydask", format: str | None = None, **layout: object) -> Any:  # noqa: A002 - dask's own name
        """Draw how the array would be computed: an SVG image of the passes that :meth:`explain` describes.

        Parameters
        ----------
        filename : str, optional
            The file to write. With None, no file is written.
        format : str, optional
            The format of the file, which must be ``"svg"``.
        **layout
            Dask's options for drawing its task graph, such as `rankdir` and `engine`. They do not apply, because no
            task graph is drawn here.

        Returns
        -------
        IPython.display.SVG or str
            The image. In a notebook, it is an object that the notebook displays.
        """
        if unknown := layout.keys() - picture.DASK_OPTIONS:
            raise TypeError(f"visualize() got an unexpected keyword argument {min(unknown)!r}")
        return picture.drawn(self.explain(), filename, format)

    @property
    def _meta(self) -> NDArray:
        """An empty array with this array's dtype. Programs written for Dask read this attribute."""
        return np.empty((0,) * self.ndim, self.dtype)

    @_meta.setter
    def _meta(self, given: NDArray) -> None:
        if given.dtype != self.dtype:
            raise TypeError(f"the elements are {self.dtype}, not {given.dtype}; convert them by x.astype()")

    # ── Computing ────────────────────────────────────────────────────────────────────────────────────────────────────

    def compute(self, **settings: Any) -> Any:
        """Compute the array and return it as a NumPy array or scalar; see :func:`coterie.array.compute`."""
        return running.compute(self, **settings)[0]

    def persist(self, **settings: Any) -> Array:
        """Compute the array now and keep it in memory; return it as an array with the same chunks.

        Notes
        -----
        Without `persist`, these expressions read a stored chunk more than once:

        - Arrays whose length or bins depend on the data: ``x[mask]``, `bincount` without `minlength`, and
          `histogram` without `range`.
        - Grouped sliding windows, as in xarray's ``rolling(...).construct(...).groupby(...)``.
        - Results that run on Dask and use a shifted view, or several Coterie arrays with the same source.

        Your own function runs once for each chunk that a computation needs, also if Dask's arrays take part. On
        Python objects and on blocks of unknown length, it runs for all chunks. Each computation calls it again, so
        persist its array if its results vary. As in Dask, a data frame, a pickled array and each argument of a delayed
        function are computations of their own. A histogram without `range` has two.
        """
        return running.persist(self, **settings)[0]

    def explain(self) -> str:
        """Describe how the array would be computed: each pass over the elements, and the memory that this takes.

        Notes
        -----
        A reduction along the last axis needs no pass of its own if it is broadcast back to its rows, as in a
        softmax. The rows must be contiguous and have at most 65,536 elements, and neither a slice nor a file's
        chunks may divide them.

        A line that says ``keeps`` counts the chunks that wait for a later task or pass, as after a ``rechunk``.
        They take more memory if there is room, and otherwise go to a temporary file.

        Examples
        --------
        >>> print(da.ones((1000, 1000), chunks=100).sum().explain())
        1. reads constants of shape [1000, 1000] in 15 tasks, applies 0 operations, computes the sum
        memory: at most 24 B, with the results
        """
        return explaining.explain(self)

    def compute_chunk_sizes(self) -> Array:
        """Determine the lengths that are not known yet, as after a boolean mask, and store them here.

        If the array comes straight from your function, and its blocks have other shapes than were declared, it is persisted.
        """
        if base.is_unresolved(self) or not misfits.results_of_functions([calls.node(self)]):
            running.count(self)
            return self
        try:
            misfits.probe(self).any().compute()
        except ShapeError:
            joined = self.persist()
            base.assign(self, joined)
            self.chunks = joined.chunks
        return self

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> NDArray:
        if copy is False:
            raise ValueError(
                "copy=False is not possible: an array that is not computed yet has no memory to share"
            )
        elements = self.compute()
        if self.dtype == object and not self.ndim and isinstance(elements, (str, bytes)):
            elements = boxed(elements)  # NumPy would otherwise give the value a string dtype.
        elements = np.asanyarray(elements)
        return elements if dtype is None else elements.astype(dtype, copy=False)

    @property
    def mask(self) -> Array:
        """Whether each element is masked. Only masked arrays have this attribute; see :mod:`coterie.array.ma`."""
        # Raising AttributeError lets `hasattr()` distinguish masked arrays from others, as it does for NumPy arrays.
        if not is_masked(self):
            raise AttributeError("this array has no mask")
        return masking.mask_of(self)

    @property
    def _mask(self) -> object:
        """The computed mask. The functions of :mod:`numpy.ma` read this attribute."""
        return self.mask.compute() if is_masked(self) else np.ma.nomask

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: object, **settings: object) -> Any:
        return protocols.ufunc(ufunc, method, inputs, settings)

    @_InstallsHooks
    def __array_function__(
        self, function: Function, types: Iterable[type], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> object:
        return protocols.function(function, types, args, kwargs)

    def _scalar(self, convert: Callable[[Any], _T]) -> _T:
        if math.prod(base.known_shape(self)) != 1:
            raise TypeError(
                f"only an array of one element can be converted to a number; this one has the shape {self.shape}"
            )
        value = self.compute()
        # np.asarray() would turn the constant `masked` into an ordinary number.
        return convert(value if value is np.ma.masked else np.asarray(value).item())

    def __bool__(self) -> bool:
        if base.known_shape(self) and math.prod(self.shape) != 1:
            raise ValueError("an array of several elements is neither true nor false; use any() or all()")
        return self._scalar(bool)

    def __int__(self) -> int:
        return self._scalar(int)

    def __float__(self) -> float:
        return self._scalar(float)

    def __complex__(self) -> complex:
        return self._scalar(complex)

    def __round__(self, ndigits: int | None = None) -> Any:
        return round(self.item(), ndigits)

    def item(self) -> Any:
        """Compute the only element, and return it as a Python value.

        >>> da.arange(4).sum().item()
        6
        """
        return self._scalar(lambda element: element)

    def tolist(self) -> Any:
        """Compute the elements, and return them as nested lists.

        >>> da.arange(3).tolist()
        [0, 1, 2]
        """
        return self.compute().tolist()

    def __format__(self, spec: str) -> str:
        return format(self.compute(), spec) if spec and not self.ndim else super().__format__(spec)

    def __index__(self) -> int:
        # Reject booleans, because NumPy would treat a one-element mask as an integer index.
        if self.dtype == bool:
            raise TypeError("an array of booleans is no position: compute a mask before NumPy selects by it")
        return self._scalar(operator.index)

    # ── The array API standard ──────────────────────────────────────────────────────────────────────────────────────

    def __array_namespace__(self, api_version: str | None = None) -> ModuleType:
        if api_version not in (None, "2021.12", "2022.12", "2023.12", standard.__array_api_version__):
            raise ValueError(f"version {api_version!r} of the array API standard is not supported")
        return standard

    @property
    def device(self) -> str:
        """Where the elements are computed: always ``"cpu"``."""
        return "cpu"

    def to_backend(self, backend: str | None = None) -> Array:
        """Return the array itself: its chunks are arrays of NumPy, the only backend here."""
        if backend not in (None, "numpy"):
            raise ValueError(
                f"chunks can only be NumPy arrays, not {backend!r}; use x.to_dask_array().to_backend()"
            )
        return self

    def to_device(self, device: str, /, *, stream: object = None) -> Array:
        """Return the array itself, as there is only one device."""
        if device != "cpu" or stream is not None:
            raise ValueError(f"the device {device!r} is not supported; only 'cpu' is")
        return self

    def __dlpack__(
        self,
        *,
        stream: object = None,
        max_version: tuple[int, int] | None = None,
        dl_device: tuple[int, int] | None = None,
        copy: bool | None = None,
    ) -> Any:
        elements = np.asarray(self.compute())
        return elements.__dlpack__(stream=stream, max_version=max_version, dl_device=dl_device, copy=copy)

    def __dlpack_device__(self) -> tuple[int, int]:
        return np.empty(0).__dlpack_device__()

    # ── Elements ─────────────────────────────────────────────────────────────────────────────────────────────────────

    def __getitem__(self, key: object) -> Array:
        key = mask_rules.plain(key)
        return mask_rules.get(self, key) if is_masked(self) else indexing.get(self, key)

    def __setitem__(self, key: object, value: Any) -> None:
        value = value if self.dtype.hasobject and not foreign.is_lazy(value) else foreign.admit(value)
        if not self.dtype.hasobject and has_masked_item(value):
            value = elementwise.asarray(value)  # NumPy would drop the masks
        put = mask_rules.put if is_masked(self) or has_mask(value) else indexing.put
        base.assign(self, put(self, mask_rules.plain(key), value))

    def __iter__(self) -> Iterator[Array]:
        for index in range(len(self)):
            yield self[index]

    @property
    def vindex(self) -> interface.Points:
        """Pointwise indexing: ``x.vindex[[0, 1], [5, 6]]`` has the elements ``x[0, 5]`` and ``x[1, 6]``."""
        return indexing.Points(self)

    @property
    def blocks(self) -> interface.Blocks:
        """Whole chunks, selected by their indices: ``x.blocks[0, -1]``."""
        return indexing.Blocks(self)

    partitions = blocks

    # ── Operators ────────────────────────────────────────────────────────────────────────────────────────────────────

    __add__, __radd__ = _operators("add", np.add)
    __sub__, __rsub__ = _operators("sub", np.subtract)
    __mul__, __rmul__ = map(_without_matrices, _operators("mul", np.multiply), (False, True))
    __truediv__, __rtruediv__ = _operators("truediv", np.true_divide)
    __floordiv__, __rfloordiv__ = _operators("floordiv", np.floor_divide)
    __mod__, __rmod__ = _operators("mod", np.remainder)
    __and__, __rand__ = _operators("and", np.bitwise_and)
    __or__, __ror__ = _operators("or", np.bitwise_or)
    __xor__, __rxor__ = _operators("xor", np.bitwise_xor)
    __lshift__, __rlshift__ = _operators("lshift", np.left_shift)
    __rshift__, __rrshift__ = _operators("rshift", np.right_shift)
    _power, __rpow__ = _operators("pow", np.power)

    # Without a declared type, pyright would use the signatures of `object`, whose comparisons return a bool.
    __eq__: ClassVar[_Operator] = _operator("__eq__", np.equal)  # type: ignore[assignment]
    __ne__: ClassVar[_Operator] = _operator("__ne__", np.not_equal)  # type: ignore[assignment]
    __lt__ = _operator("__lt__", np.less)
    __le__ = _operator("__le__", np.less_equal)
    __gt__ = _operator("__gt__", np.greater)
    __ge__ = _operator("__ge__", np.greater_equal)

    def __divmod__(self, other: interface.Operand) -> tuple[Array, Array]:
        return self // other, self % other

    def __rdivmod__(self, other: interface.Operand) -> tuple[Array, Array]:
        return other // self, other % self  # type: ignore[return-value]  # NumPy defers to this class

    def __pow__(self, other: interface.Operand) -> Array:
        # Use cheaper operations for common exponents, because a general power takes about twenty times as long as a
        # product. NumPy also special-cases -1, 0.5, 1 and 2.
        if type(other) in (int, float) and self.dtype.kind in "biufc":
            is_float = self.dtype.kind in "fc"
            if other == -1 and is_float:
                return elementwise.apply(np.reciprocal, self)
            if other == 0.5 and is_float:
                return elementwise.apply(np.sqrt, self)
            # An integer array raised to a float exponent must give floats, but `np.square` would give integers.
            if other == 2 and (is_float or type(other) is int):
                return elementwise.apply(np.square, self)
            if other in (1, 3, 4) and (is_float or (type(other) is int and self.dtype.kind != "b")):
                if other == 1:
                    return self.copy()
                square = elementwise.apply(np.square, self)
                return square * self if other == 3 else square * square
        return self._power(other)

    def __matmul__(self, other: interface.Operand) -> Array:
        return (
            products.matmul(self, cast("ArrayLike", other))
            if elementwise.is_operand(other)
            else NotImplemented
        )

    def __rmatmul__(self, other: interface.Operand) -> Array:
        return (
            products.matmul(cast("ArrayLike", other), self)
            if elementwise.is_operand(other)
            else NotImplemented
        )

    def __neg__(self) -> Array:
        return elementwise.apply(np.negative, self)

    def __pos__(self) -> Array:
        return elementwise.apply(np.positive, self)

    def __abs__(self) -> Array:
        return elementwise.apply(np.absolute, self)

    def __invert__(self) -> Array:
        return elementwise.apply(np.invert, self)

    # ── Types ────────────────────────────────────────────────────────────────────────────────────────────────────────

    def astype(
        self,
        dtype: Any,
        order: str = "K",  # noqa: ARG002 - NumPy's own; the order in memory cannot be seen
        casting: Any = "unsafe",
        subok: bool = True,  # noqa: ARG002 - NumPy's parameter
        copy: bool = True,
    ) -> Array:
        """Convert the elements to another type.

        A conversion of strings to ``"M8"`` reads them at once to find their unit, whereas one to ``"M8[s]"`` is lazy.
        """
        converted = elementwise.astype(self, dtype, casting)
        return converted.copy() if copy and converted is self else converted

    def copy(self) -> Array:
        """Return a copy: assignments to one of the two arrays do not change the other."""
        copied = base.with_chunks(self, self.chunks)
        base.state_of(copied).token = self._state.token
        return copied

    __copy__ = copy

    def __deepcopy__(self, _: object) -> Array:
        return self.copy()

    def __reduce__(self) -> str | tuple[object, ...]:
        from coterie.array._distributed import pickling  # it loads the pool

        if (stand_in := dask.stand_in(self)) is not None:
            return stand_in.__reduce__()
        if (expression := pickling.expression(self)) is not None:
            return _unpickled, (expression,)
        running.warn_of_pull([self], "a pickle of an array has its elements")
        return _rebuilt, (self.compute(), self.chunks if self._state.node is not None else -1)

    def view(self, dtype: DTypeLike | None = None, order: str = "C") -> Array:
        """Reinterpret the bytes of the elements as another type.

        If the new type has a different item size, the length of the last axis changes. With the order "F", the length
        of the first axis changes instead.
        """
        # `elementwise.view` changes the last axis, so transpose the array to change its first axis.
        if order == "F":
            return self.T.view(dtype).T
        if order != "C":
            raise ValueError(f"order must be 'C' or 'F', not {order!r}")
        return elementwise.view(self, self.dtype if dtype is None else dtype)

    @property
    def real(self) -> Array:
        """The real parts."""
        return elementwise.real(self)

    @property
    def imag(self) -> Array:
        """The imaginary parts."""
        return elementwise.imag(self)

    def conj(self) -> Array:
        """Return the complex conjugates."""
        # Unlike the function np.conj(), NumPy's method leaves booleans as they are.
        return self.copy() if self.dtype.kind in "biuf" else elementwise.conj(self)

    def clip(self, min: ArrayLike | None = None, max: ArrayLike | None = None) -> Array:  # noqa: A002 - NumPy's own names
        """Limit the elements to a range."""
        return elementwise.clip(self, min, max)

    # ── Functions that are methods, too ──────────────────────────────────────────────────────────────────────────────

    sum = reductions.sum
    prod = reductions.prod
    mean = reductions.mean
    var = reductions.var
    std = reductions.std
    moment = reductions.moment
    min = reductions.min
    max = reductions.max
    any = reductions.any
    all = reductions.all
    argmin = reductions.argmin
    argmax = reductions.argmax
    cumsum = reductions.cumsum
    cumprod = reductions.cumprod
    topk = order_statistics.topk
    argtopk = order_statistics.argtopk
    squeeze = shapes.squeeze
    swapaxes = shapes.swapaxes
    repeat = shapes.repeat
    trace = shapes.trace
    nonzero = indexing.nonzero
    shuffle = indexing.shuffle
    choose = elementwise.choose
    round = elementwise.around

    # ── Shapes ───────────────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def T(self) -> Array:  # noqa: N802 - NumPy's name
        """The array with its axes in reverse order."""
        return shapes.transpose(self)

    @property
    def A(self) -> Array:  # noqa: N802 - NumPy's name
        """The array itself, for programs that also take a :class:`numpy.matrix`."""
        return self

    @property
    def mT(self) -> Array:  # noqa: N802 - NumPy's name
        """The array with its last two axes exchanged."""
        return shapes.swapaxes(self, -1, -2)

    def transpose(self, *axes: Any) -> Array:
        """Permute the axes; without arguments, reverse them."""
        # An axis argument has `__index__`, but so does a NumPy array of any shape, so check `np.ndim` too.
        is_packed = len(axes) == 1 and (np.ndim(axes[0]) or not isinstance(axes[0], SupportsIndex))
        order = axes[0] if is_packed else axes
        return shapes.transpose(self, order if np.size(order) else None)

    def reshape(
        self, *shape: Any, merge_chunks: bool = True, limit: int | str | None = None, order: str = "C"
    ) -> Array:
        """Return the same elements in another shape."""
        return shapes.reshape(self, shape[0] if len(shape) == 1 else shape, merge_chunks, limit, order=order)

    def ravel(self, order: str = "C") -> Array:
        """Flatten the array to one axis."""
        return shapes.ravel(self, order)

    flatten = ravel

    def dot(self, other: ArrayLike) -> Array:
        """Multiply with another array; see :func:`numpy.dot`."""
        return products.dot(self, other)

    # ── Chunks ───────────────────────────────────────────────────────────────────────────────────────────────────────

    def rechunk(
        self,
        chunks: Any = "auto",
        threshold: object = None,  # noqa: ARG002 - dask's parameter
        block_size_limit: int | None = None,
        balance: bool = False,
        method: object = None,  # noqa: ARG002 - dask's parameter
    ) -> Array:
        """Divide the array into different chunks.

        This costs nothing: elements move only when a function asks for chunks.

        Parameters
        ----------
        chunks : int, str, tuple or dict, default "auto"
            The new chunks, in any notation of dask.array. None keeps the existing chunks of an axis.
        block_size_limit : int, optional
            The size in bytes of chunks that are "auto"; 128 MiB by default.
        balance : bool, default False
            Whether to make the chunks along each axis about equally long.
        """
        if block_size_limit is not None:
            chunks = chunking.limited(chunks, block_size_limit)
        if isinstance(chunks, dict):
            given = {axes_of(axis, self.ndim)[0]: wish for axis, wish in chunks.items()}
            chunks = tuple(map(given.get, range(self.ndim)))
        # Replace None with the axis's current chunks here, because `normalize` would read it as a single chunk.
        wanted = chunks
        if isinstance(chunks, (tuple, list)) and len(chunks) == self.ndim:
            wanted = tuple(old if new is None else new for new, old in zip(chunks, self.chunks, strict=True))
        try:
            new_chunks = chunking.normalize(wanted, self.shape, self.dtype, self.chunks)
        except ValueError:
            if not base.try_counting(self):
                raise
            return self.rechunk(chunks, balance=balance)
        return base.with_chunks(self, tuple(map(chunking.balanced, new_chunks)) if balance else new_chunks)

    def map_blocks(self, func: Callable[..., object], *args: object, **settings: Any) -> Array:
        """Call a function on each chunk; see :func:`coterie.array.map_blocks`."""
        if any(map(borrowed_dask.differs_by_block, args)):
            # `dask.array.store` passes such arguments.
            return self.to_dask_array().map_blocks(func, *args, **settings)
        return blocks.map_blocks(func, self, *args, **settings)

    def map_overlap(
        self,
        func: Callable[..., object],
        depth: Any,
        boundary: Any = None,
        trim: bool = True,
        **settings: Any,
    ) -> Array:
        """Call a function on overlapping chunks; see :func:`coterie.array.map_overlap`."""
        return overlap.map_overlap(func, self, depth=depth, boundary=boundary, trim=trim, **settings)

    def store(self, target: object, **settings: Any) -> Any:
        """Write the array to a file or another target; see :func:`coterie.array.store`."""
        return storing.store([self], [target], **settings)

    def to_zarr(self, *args: Any, **settings: Any) -> Any:
        """Write the array to a Zarr store; see :func:`coterie.array.to_zarr`."""
        return files.to_zarr(self, *args, **settings)

    def to_hdf5(self, filename: object, datapath: str, **settings: Any) -> None:
        """Write the array to an HDF5 file; see :func:`coterie.array.to_hdf5`."""
        files.to_hdf5(filename, datapath, self, **settings)

    to_delayed = dask.to_delayed
    to_dask_array = dask.to_dask_array
    to_dask_dataframe = dask.to_dask_dataframe
    name = _name = property(dask_tasks.token)
    __class__ = property(dask_disguise.apparent_class)
    __dask_graph__ = dask.tasks
    __dask_keys__ = dask.keys
    __dask_layers__ = dask.layer_names
    __dask_tokenize__ = dask_tasks.token
    __dask_postcompute__ = dask.postcompute
    __dask_postpersist__ = dask.postpersist
    __dask_scheduler__ = property(layers.threaded_scheduler)
    __dask_optimize__ = property(layers.optimizer)
    # This attribute hides the `dask` module in the class body, so it must come last.
    dask = property(dask.tasks)


base.register_array_class(Array)
adapters.register(DaskAdapter())


def _unpickled(expression: bytes) -> Array:
    # Unpickling skips xarray's lookup of `__array_function__`, which is what usually installs the hooks.
    xarray_hooks.install()
    return pickle.loads(expression)  # noqa: S301 - a part of the caller's own pickle


def _rebuilt(elements: object, chunks: ChunksLike) -> Array:
    """Unpickle an array."""
    return creation.from_array(np.asanyarray(elements), chunks)
