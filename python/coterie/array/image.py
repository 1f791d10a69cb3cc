"""Reading many images as one array.

Examples
--------
>>> da.image.imread("there-is-none-*.png", imread=str)
Traceback (most recent call last):
ValueError: no files found for 'there-is-none-*.png'
"""

from __future__ import annotations

import glob
from collections.abc import Callable

import numpy as np

from coterie.array._core.base import Array
from coterie.array._core.types import NDArray
from coterie.array._routines.blocks import call_blocks, promised

__all__ = ["imread"]


def __dir__() -> list[str]:
    return __all__


def imread(
    filename: str,
    imread: Callable[[str], object] | None = None,
    preprocess: Callable[[NDArray], object] | None = None,
) -> Array:
    """Return an array with an image in each chunk of its first axis. A file is read when it is needed.

    Parameters
    ----------
    filename : str
        A pattern such as ``"images/*.png"``. The images, which all have the same shape, are in the order of their names.
    imread : callable, optional
        Reads a file and returns an array; by default that of scikit-image.
    preprocess : callable, optional
        A function to apply to each image.

    Examples
    --------
    >>> import numpy as np, tempfile
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     for number in range(3):
    ...         np.save(f"{directory}/{number}.npy", np.full((2, 2), number))
    ...     da.image.imread(f"{directory}/*.npy", imread=np.load).sum(axis=(1, 2)).compute()
    array([0, 4, 8])
    """
    names = sorted(glob.glob(filename))  # noqa: PTH207 - patterns of dask's programs may be absolute
    if not names:
        raise ValueError(f"no files found for {filename!r}")
    read = imread
    if read is None:
        import skimage.io  # only the default needs scikit-image

        read = skimage.io.imread

    def image(name: str) -> NDArray:
        pixels = np.asanyarray(read(name))
        return pixels if preprocess is None else np.asanyarray(preprocess(pixels))

    def call(block: tuple[int, ...], _blocks: object, /) -> NDArray:
        return image(names[block[0]])[None]

    # The first image is read immediately, to find the shape and the dtype.
    first = image(names[0])
    chunks = [(1,) * len(names), *((length,) for length in first.shape)]
    return call_blocks(call, "imread", [], range(first.ndim + 1), chunks, promised(first.dtype, [first]))
