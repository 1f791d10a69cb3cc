"""Chunked arrays with the names of dask.array: lazy expressions, computed tile by tile on all processors.

Building an expression costs nothing; :func:`compute` does the work. The engine passes over memory as few
times as it can: it fuses consecutive operations, and the reduction that follows them, into one pass. Chunks
matter only to functions that you apply to them. NumPy computes, piece by piece, the operations that the
engine does not implement; :meth:`Array.explain` names them.

It needs NumPy: ``pip install coterie[array]``.

Examples
--------
The examples of all functions begin with this import:

>>> import coterie.array as da
>>> x = da.ones((1000, 1000), chunks=(100, 100))
>>> (x + x.T).sum().compute()
np.float64(2000000.0)
"""

# ruff: noqa: F403 - each module says in its `__all__` what is public

import importlib as _importlib
from typing import TYPE_CHECKING

try:
    import numpy as _  # noqa: F401, ICN001 - the first import, so that its absence is explained
except ModuleNotFoundError as error:
    if error.name != "numpy":
        raise
    raise ModuleNotFoundError(
        "coterie.array needs NumPy: pip install 'coterie[array]'", name="numpy"
    ) from error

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
    _array,
    _blocks,
    _creation,
    _dask,
    _elementwise,
    _files,
    _groups,
    _gufuncs,
    _indexing,
    _overlap,
    _products,
    _reductions,
    _running,
    _shapes,
    _standard,
    _statistics,
    _storing,
    _ufuncs,
    core as core,
    fft as fft,
    lib as lib,
    linalg as linalg,
    ma as ma,
    overlap as overlap,
    random as random,
    reductions as reductions,
    utils as utils,
)
from coterie.array._array import *
from coterie.array._blocks import *
from coterie.array._creation import *
from coterie.array._dask import *
from coterie.array._elementwise import *
from coterie.array._files import *
from coterie.array._groups import *
from coterie.array._gufuncs import *
from coterie.array._indexing import *
from coterie.array._overlap import *
from coterie.array._products import *
from coterie.array._reductions import *
from coterie.array._running import *
from coterie.array._shapes import *
from coterie.array._standard import *
from coterie.array._statistics import *
from coterie.array._storing import *
from coterie.array._ufuncs import *
from coterie.array.core import unify_chunks
from coterie.array.utils import assert_eq

__all__ = [
    "assert_eq",
    "bool",
    "complex64",
    "complex128",
    "e",
    "euler_gamma",
    "float32",
    "float64",
    "inf",
    "int8",
    "int16",
    "int32",
    "int64",
    "nan",
    "newaxis",
    "pi",
    "result_type",
    "uint8",
    "uint16",
    "uint32",
    "uint64",
    "unify_chunks",
]  # fmt: skip
__all__ += _array.__all__
__all__ += _blocks.__all__
__all__ += _creation.__all__
__all__ += _dask.__all__
__all__ += _elementwise.__all__
__all__ += _files.__all__
__all__ += _groups.__all__
__all__ += _gufuncs.__all__
__all__ += _indexing.__all__
__all__ += _overlap.__all__
__all__ += _products.__all__
__all__ += _reductions.__all__
__all__ += _running.__all__
__all__ += _shapes.__all__
__all__ += _standard.__all__
__all__ += _statistics.__all__
__all__ += _storing.__all__
__all__ += _ufuncs.__all__

__array_api_version__ = "2024.12"

if TYPE_CHECKING:
    from coterie.array import standard as standard
else:

    def __getattr__(name: str) -> object:
        if name == "standard":  # it is built on this module, so it is imported at its first use
            return _importlib.import_module(f"{__name__}.standard")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


del TYPE_CHECKING  # so that completion does not offer it

_publish_classes(__name__)
