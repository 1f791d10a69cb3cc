"""dask-image is written for Dask's arrays, and gets Coterie's."""

import dask.array
import numpy as np
import pytest
from dask_image import ndfilters, ndfourier, ndinterp, ndmeasure, ndmorph

import coterie.array

pytestmark = pytest.mark.ci

CHUNKS = (24, 32)
KERNEL = np.arange(12).reshape(3, 4) / 66
FILTERS = {
    "convolve": lambda image: ndfilters.convolve(image, KERNEL, mode="wrap"),
    "correlate": lambda image: ndfilters.correlate(image, KERNEL, origin=(1, 0)),
    "gaussian": lambda image: ndfilters.gaussian_filter(image, (1, 3)),
    "generic": lambda image: ndfilters.generic_filter(image, max, size=2),
    "laplace": ndfilters.laplace,
    "median": lambda image: ndfilters.median_filter(image, 3),
    "percentile": lambda image: ndfilters.percentile_filter(image, 20, footprint=np.eye(3, dtype=bool)),
    "sobel": ndfilters.sobel,
    "threshold": lambda image: ndfilters.threshold_local(image, 7, method="mean", offset=2),
    "uniform": lambda image: ndfilters.uniform_filter(image, 4, mode="constant", cval=9),
    "fourier gaussian": lambda image: ndfourier.fourier_gaussian(image, 1),
    "fourier shift": lambda image: ndfourier.fourier_shift(image, (2, 1)),
    "spline": lambda image: ndinterp.spline_filter(image, 2, depth=6),
}


@pytest.fixture(params=["uint16", "float64"])
def pixels(request):
    """Noise with three bright cells, two of which cross the borders of chunks."""
    pixels = np.random.default_rng(0).uniform(0, 200, (60, 70))
    for row, column in [(4, 5), (20, 28), (44, 50)]:
        pixels[row : row + 9, column : column + 9] += 1000
    return pixels.astype(request.param)


@pytest.mark.parametrize("name", FILTERS)
def test_a_filter_gives_the_same_image(name, pixels, forbid_dask):
    expected = FILTERS[name](dask.array.from_array(pixels, CHUNKS)).compute()
    with forbid_dask():
        lazy = FILTERS[name](coterie.array.from_array(pixels, CHUNKS))
        assert isinstance(lazy, coterie.array.Array)
        actual = lazy.compute()
    np.testing.assert_allclose(actual, expected, rtol=1e-10, strict=True)


def find_bright_pixels(image):
    smooth = ndfilters.gaussian_filter(image, 1)
    return smooth > smooth.mean() + 2 * smooth.std()


def label_cells(mask):
    """These functions build Dask graphs, whatever their input."""
    labels, _ = ndmeasure.label(ndmorph.binary_opening(mask))
    return labels.compute()


def test_a_segmentation_finds_the_same_cells(pixels):
    chunks = (24, -1)  # `label` takes seconds for more chunks
    expected = label_cells(find_bright_pixels(dask.array.from_array(pixels, chunks)))
    assert expected.max() == 3
    mask = find_bright_pixels(coterie.array.from_array(pixels, chunks))
    assert isinstance(mask, coterie.array.Array)
    np.testing.assert_array_equal(label_cells(mask), expected, strict=True)


def test_a_computation_by_dask_is_noticed(forbid_dask):
    with forbid_dask(), pytest.raises(pytest.fail.Exception, match="Dask has computed"):
        dask.array.ones(2).compute()
