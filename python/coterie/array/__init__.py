"""Lazy chunked arrays with the interface of dask.array, computed on all CPUs.

An operation only builds an expression, and :func:`compute` evaluates it. The array engine fuses consecutive
element-wise operations, and the reduction that follows them, into one loop over tiles that fit in the CPU
cache. For operations that the engine does not implement, it calls NumPy piece by piece. :meth:`Array.explain`
lists those operations.

This package needs NumPy 2, which the ``array`` extra installs. The manual's page on arrays describes memory use,
accuracy and how files are read. Its page on array compatibility lists the differences from NumPy and Dask, and the
limits with xarray.

Notes
-----
The source is layered. Each part imports only those that follow it, even inside a function::

    _chunk_manager __init__ core _array _interop     xarray's entry, the class Array, its protocols
    standard linalg fft image lib ma overlap         the public modules
    random reductions stats utils
    _io _dask _routines                              writing, the exchange with Dask, the functions
    _runtime _distributed _sources                   computing here and on clusters, reading
    _core                                            the state of an array, and its expression

Examples
--------
The examples of all functions start with this import:

>>> import coterie.array as da
>>> x = da.ones((1000, 1000), chunks=(100, 100))
>>> (x + x.T).sum().compute()
np.float64(2000000.0)
"""

# ruff: noqa: F403 - NumPy is checked first; each module says in its `__all__` what is public

try:
    import numpy as _  # noqa: ICN001 - the first import, so that its absence is explained
except ModuleNotFoundError as error:
    if error.name != "numpy":
        raise
    raise ModuleNotFoundError("coterie.array needs NumPy: pip install numpy", name="numpy") from error
if not hasattr(_, "__array_namespace_info__"):
    raise ModuleNotFoundError(
        f"coterie.array needs NumPy 2.1.1 or later, not {_.__version__}: pip install --upgrade numpy",
        name="numpy",
    )


from numpy import (
    __array_namespace_info__ as __array_namespace_info__,
    bool,
    complex64,
    complex128,
    e,
    euler_gamma,
    float32,
    float64,
    inf,
    int8,
    int16,
    int32,
    int64,
    nan,
    newaxis,
    pi,
    result_type,
    uint8,
    uint16,
    uint32,
    uint64,
)

from coterie._base.exports import publish_classes as _publish_classes
from coterie.array import (
    core as core,
    fft as fft,
    lib as lib,
    linalg as linalg,
    ma as ma,
    overlap as overlap,
    random as random,
    reductions as reductions,
    standard as standard,
    utils as utils,
)
from coterie.array._array import Array
from coterie.array._dask import collection as _collection
from coterie.array._dask.collection import *
from coterie.array._io import files as _files, storing as _storing
from coterie.array._io.files import *
from coterie.array._io.storing import *
from coterie.array._routines import (
    array_api as _array_api,
    blocks as _blocks,
    correlation as _correlation,
    creation as _creation,
    differences as _differences,
    elementwise as _elementwise,
    groups as _groups,
    gufuncs as _gufuncs,
    histograms as _histograms,
    indexing as _indexing,
    order_statistics as _order_statistics,
    overlap as _overlap,
    padding as _padding,
    products as _products,
    reductions as _reductions,
    sets as _sets,
    shapes as _shapes,
    ufuncs as _ufuncs,
)
from coterie.array._routines.array_api import *
from coterie.array._routines.blocks import *
from coterie.array._routines.correlation import *
from coterie.array._routines.creation import *
from coterie.array._routines.differences import *
from coterie.array._routines.elementwise import *
from coterie.array._routines.groups import *
from coterie.array._routines.gufuncs import *
from coterie.array._routines.histograms import *
from coterie.array._routines.indexing import *
from coterie.array._routines.order_statistics import *
from coterie.array._routines.overlap import *
from coterie.array._routines.padding import *
from coterie.array._routines.products import *
from coterie.array._routines.reductions import *
from coterie.array._routines.sets import *
from coterie.array._routines.shapes import *
from coterie.array._routines.ufuncs import *
from coterie.array._runtime import running as _running
from coterie.array._runtime.dispatch import register_by_name as _register_by_name
from coterie.array._runtime.running import *
from coterie.array.core import unify_chunks
from coterie.array.utils import assert_eq

__all__ = [
    "Array", "assert_eq", "bool", "complex64", "complex128", "e", "euler_gamma", "float32", "float64", "inf", "int8",
    "int16", "int32", "int64", "nan", "newaxis", "pi", "result_type", "uint8", "uint16", "uint32", "uint64",
    "unify_chunks",
]  # fmt: skip
__all__ += _array_api.__all__
__all__ += _blocks.__all__
__all__ += _correlation.__all__
__all__ += _creation.__all__
__all__ += _collection.__all__
__all__ += _differences.__all__
__all__ += _elementwise.__all__
__all__ += _files.__all__
__all__ += _groups.__all__
__all__ += _gufuncs.__all__
__all__ += _histograms.__all__
__all__ += _indexing.__all__
__all__ += _order_statistics.__all__
__all__ += _overlap.__all__
__all__ += _padding.__all__
__all__ += _products.__all__
__all__ += _reductions.__all__
__all__ += _running.__all__
__all__ += _sets.__all__
__all__ += _shapes.__all__
__all__ += _storing.__all__
__all__ += _ufuncs.__all__

__array_api_version__ = "2024.12"

# Do not register the functions in `_array_api` with NumPy. Calls such as `np.sort(x)` compute eagerly in Dask
# and in earlier releases of this package, and programs rely on that.
_register_by_name({name: globals()[name] for name in __all__ if name not in _array_api.__all__})
standard._inherited.update(  # noqa: SLF001 - a public module, which must not show this name
    {name: globals()[name] for name in (*__all__, "fft", "__array_api_version__", "__array_namespace_info__")}
)
_publish_classes(__name__)
