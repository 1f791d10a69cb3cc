"""Fourier transforms, with the functions of :mod:`numpy.fft`. They work with any chunks.

NumPy transforms whole lines of the array, as many at a time as fit into memory. A transform along several axes
runs along each axis in turn.

Examples
--------
>>> x = da.arange(8, chunks=4)
>>> da.fft.ifft(da.fft.fft(x)).real.round(6).compute()
array([0., 1., 2., 3., 4., 5., 6., 7.])
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from coterie.array._core import calls
from coterie.array._core.base import Array, known_shape
from coterie.array._core.types import ArrayLike, Axes, ChunksLike, DTypeLike, NDArray
from coterie.array._routines import creation, elementwise
from coterie.array._routines.arguments import axes_of
from coterie.array._routines.shapes import roll
from coterie.array._runtime.dispatch import like

__all__ = [
    "fft", "fft2", "fft_wrap", "fftfreq", "fftn", "fftshift", "hfft", "ifft", "ifft2", "ifftn", "ifftshift",
    "ihfft", "irfft", "irfft2", "irfftn", "rfft", "rfft2", "rfftfreq", "rfftn",
]  # fmt: skip


def __dir__() -> list[str]:
    return __all__


# Real input has a symmetric spectrum. The `_TO_HALF` transforms return only half of it, and the `_FROM_HALF`
# transforms take such a half as input.
_TO_HALF = ("rfft", "ihfft")
_FROM_HALF = ("irfft", "hfft")
# For real input shorter than this, the complex transform is as fast as the real transform.
_LONG_LINE = 64
_Transform = Callable[..., NDArray]
_Lengths = Mapping[int, int | None]


def _transformed(
    function: _Transform, kind: str, a: Array, lengths: _Lengths, norm: str | None, dtype: DTypeLike | None
) -> Array:
    """Transform along the axes that are the keys of `lengths`, after truncating or zero-padding them to its values.

    `function` has the signature of the NumPy function named `kind`, such as "rfft" or "rfftn".
    """
    is_multi_axis = kind.endswith(("2", "n"))
    kind = kind.rstrip("2n")
    axes = tuple(lengths)
    points = [known_shape(a)[axis] if length is None else length for axis, length in lengths.items()]
    if kind in _FROM_HALF and lengths[axes[-1]] is None:
        # A half spectrum does not show whether the signal's length was odd or even. Like NumPy, assume even.
        points[-1] = 2 * (points[-1] - 1)
    if not is_multi_axis and points[0] < 1:
        raise ValueError(f"Invalid number of FFT data points ({points[0]}) specified.")
    # Pass `norm` only if it is given, because the functions of `scipy.fftpack` lack that argument.
    settings = {} if norm is None else {"norm": norm}

    def transform(block: NDArray, points: list[int] = points) -> NDArray:
        if is_multi_axis:
            return function(block, points, axes, **settings)
        if function is np.fft.fft and block.dtype.kind == "f" and points[0] >= _LONG_LINE:
            return _of_reals(block, points[0], axes[0], norm)
        return function(block, n=points[0], axis=axes[0], **settings)

    if dtype is None:
        dtype = transform(np.ones((2,) * a.ndim, a.dtype), [2] * len(axes)).dtype
    last = points[-1] // 2 + 1 if kind in _TO_HALF else points[-1]
    return calls.along(transform, kind, a, axes, [*points[:-1], last], dtype)


def _of_reals(block: NDArray, n: int, axis: int, norm: Any) -> NDArray:
    """Return the FFT of real input in half of NumPy's time, by mirroring the first half of the spectrum."""
    spectrum = np.empty((*block.shape[:axis], n, *block.shape[axis + 1 :]), np.result_type(block, 1j))
    lines = np.moveaxis(spectrum, axis, -1)
    half = np.fft.rfft(np.moveaxis(block, axis, -1), n, norm=norm, out=lines[..., : n // 2 + 1])
    # The first element is the sum of the line. If it is not finite, use the complex transform, because the two
    # algorithms spread nan and infinity differently.
    if not np.isfinite(half[..., 0]).all():
        return np.fft.fft(block, n, axis, norm)
    with np.errstate():  # restores the buffer size
        # NumPy copies lines that are shorter than its buffer into that buffer, which takes longer than conjugating.
        np.setbufsize(_LONG_LINE)
        np.conjugate(half[..., (n - 1) // 2 : 0 : -1], out=lines[..., n // 2 + 1 :])
    return spectrum


def fft_wrap(
    fft_func: Callable[..., Any],
    kind: str | None = None,
    dtype: DTypeLike | None = None,
    allow_fftpack: bool = False,
) -> Callable[..., Array]:
    """Wrap a function with the signature of a :mod:`numpy.fft` function, so that it works on chunked arrays.

    Parameters
    ----------
    fft_func : callable
        The function to wrap, such as `scipy.fft.fft`. A multi-axis function must come from a module that also has the
        single-axis version.
    kind : str, optional
        The name of the `numpy.fft` function that `fft_func` resembles; by default the name of `fft_func`.
    dtype : dtype, optional
        The type of the results; by default, a small trial transform determines it.
    allow_fftpack : bool, default False
        Whether the function may be from the outdated module `scipy.fftpack`, whose `rfft` returns something else.

    Examples
    --------
    >>> import numpy as np
    >>> da.fft.fft_wrap(np.fft.fft)(da.ones(4)).compute()
    array([4.+0.j, 0.+0.j, 0.+0.j, 0.+0.j])
    """
    kind = fft_func.__name__ if kind is None else kind
    one = kind.rstrip("2n")
    if one not in ("fft", "ifft", *_TO_HALF, *_FROM_HALF):
        raise ValueError(
            f"unknown kind of transform {kind!r}; it must be the name of a function of numpy.fft"
        )
    module = inspect.getmodule(fft_func)
    if module is not None and module.__name__.startswith("scipy.fftpack") and not allow_fftpack:
        raise ValueError("scipy.fftpack is outdated; use scipy.fft, or pass allow_fftpack=True")

    def line(a: ArrayLike, n: int | None = None, axis: int = -1, norm: str | None = None) -> Array:
        a = elementwise.asarray(a)
        (along,) = axes_of(-1 if axis is None else axis, a.ndim)
        return _transformed(fft_func, one, a, {along: n}, norm, dtype)

    def box(
        a: ArrayLike,
        s: Sequence[int] | None = None,
        axes: Iterable[int] | None = None,
        norm: str | None = None,
    ) -> Array:
        a = elementwise.asarray(a)
        if axes is None:
            axes = range(-(2 if kind.endswith("2") else a.ndim if s is None else len(s)), 0)
        all_axes = axes_of(tuple(axes), a.ndim)
        lengths: Sequence[int | None] = [None] * len(all_axes) if s is None else s
        if len(lengths) != len(all_axes):
            raise ValueError("Shape and axes have different lengths.")
        if not all_axes:
            return a.copy()
        points = {
            along: known_shape(a)[along] if n == -1 else n for along, n in zip(all_axes, lengths, strict=True)
        }
        if module is not np.fft:  # another module may have no functions for single axes
            return _transformed(fft_func, kind, a, points, norm, dtype)
        # As in NumPy, only the last axis uses the real FFT. That axis is transformed first in a forward
        # transform, and last in an inverse one.
        for along in all_axes if one == "irfft" else all_axes[::-1]:
            name = one if along == all_axes[-1] else one.replace("rfft", "fft")
            a = _transformed(getattr(module, name), name, a, {along: points[along]}, norm, dtype)
        return a

    transform = line if one == kind else box
    transform.__name__ = kind
    transform.__qualname__ = kind
    transform.__doc__ = (
        f"Apply :func:`numpy.fft.{kind}` lazily.\n\n>>> lazy = da.fft.{kind}(da.ones((4, 4), chunks=2))"
    )
    # Register only NumPy's own functions for dispatch, so that wrapping another function does not affect other code.
    return like(fft_func)(transform) if module is np.fft else transform


fft = fft_wrap(np.fft.fft)
fft2 = fft_wrap(np.fft.fft2)
fftn = fft_wrap(np.fft.fftn)
hfft = fft_wrap(np.fft.hfft)
ifft = fft_wrap(np.fft.ifft)
ifft2 = fft_wrap(np.fft.ifft2)
ifftn = fft_wrap(np.fft.ifftn)
ihfft = fft_wrap(np.fft.ihfft)
irfft = fft_wrap(np.fft.irfft)
irfft2 = fft_wrap(np.fft.irfft2)
irfftn = fft_wrap(np.fft.irfftn)
rfft = fft_wrap(np.fft.rfft)
rfft2 = fft_wrap(np.fft.rfft2)
rfftn = fft_wrap(np.fft.rfftn)


def fftfreq(
    n: int,
    d: float = 1.0,
    chunks: ChunksLike = "auto",
    *,
    dtype: DTypeLike | None = None,
    device: str | None = None,
) -> Array:
    """Return the frequencies of a transform of `n` elements, as :func:`numpy.fft.fftfreq` does.

    >>> da.fft.fftfreq(4).compute()
    array([ 0.  ,  0.25, -0.5 , -0.25])
    """
    indices = creation.arange(int(n), chunks=chunks, device=device)
    frequencies = elementwise.where(indices < (n + 1) // 2, indices, indices - n) * (1 / (n * d))
    return elementwise.astype(frequencies, dtype or float)


def rfftfreq(
    n: int,
    d: float = 1.0,
    chunks: ChunksLike = "auto",
    *,
    dtype: DTypeLike | None = None,
    device: str | None = None,
) -> Array:
    """Return the frequencies of a real transform of `n` elements, as :func:`numpy.fft.rfftfreq` does.

    >>> da.fft.rfftfreq(4).compute()
    array([0.  , 0.25, 0.5 ])
    """
    frequencies = creation.arange(n // 2 + 1, chunks=chunks, device=device) * (1 / (n * d))
    return elementwise.astype(frequencies, dtype or float)


def _shifted(x: ArrayLike, axes: Axes, sign: int) -> Array:
    x = elementwise.asarray(x)
    shifted_axes = axes_of(axes, x.ndim)
    # `sign` gives the direction. It matters for odd lengths, where shifting forward twice does not restore the array.
    return roll(x, [sign * (known_shape(x)[one] // 2) for one in shifted_axes], shifted_axes)


@like(np.fft.fftshift)
def fftshift(x: ArrayLike, axes: Axes = None) -> Array:
    """Move the frequency zero to the middle, as :func:`numpy.fft.fftshift` does.

    >>> da.fft.fftshift(da.fft.fftfreq(4)).compute()
    array([-0.5 , -0.25,  0.  ,  0.25])
    """
    return _shifted(x, axes, 1)


@like(np.fft.ifftshift)
def ifftshift(x: ArrayLike, axes: Axes = None) -> Array:
    """Undo :func:`fftshift`, as :func:`numpy.fft.ifftshift` does.

    >>> da.fft.ifftshift(da.fft.fftshift(da.arange(3))).compute()
    array([0, 1, 2])
    """
    return _shifted(x, axes, -1)
