"""The signatures of functions, also of the compiled ones for which NumPy has none before release 2.4."""

# ruff: noqa: ARG005 - only the parameters matter
from __future__ import annotations

import functools
import inspect
from collections.abc import Callable

_COMPILED: dict[str, Callable[..., None]] = {
    "bincount": lambda x, /, weights=None, minlength=0: None,
    "busday_count": lambda begindates, enddates, weekmask="1111100", holidays=(), busdaycal=None, out=None: (
        None
    ),
    "busday_offset": lambda dates, offsets, roll="raise", weekmask="1111100", holidays=None, busdaycal=None, out=None: (
        None
    ),
    "can_cast": lambda from_, to, casting="safe": None,
    "concatenate": lambda arrays, /, axis=0, out=None, *, dtype=None, casting="same_kind": None,
    "copyto": lambda dst, src, casting="same_kind", where=True: None,
    "datetime_as_string": lambda arr, unit=None, timezone="naive", casting="same_kind": None,
    "dot": lambda a, b, out=None: None,
    "empty_like": lambda prototype, /, dtype=None, order="K", subok=True, shape=None, *, device=None: None,
    "fromstring": lambda string, dtype=float, count=-1, *, sep, like=None: None,
    "inner": lambda a, b, /: None,
    "is_busday": lambda dates, weekmask="1111100", holidays=None, busdaycal=None, out=None: None,
    "lexsort": lambda keys, axis=-1: None,
    "may_share_memory": lambda a, b, /, max_work=0: None,
    "min_scalar_type": lambda a, /: None,
    "packbits": lambda a, /, axis=None, bitorder="big": None,
    "putmask": lambda a, /, mask, values: None,
    "ravel_multi_index": lambda multi_index, dims, mode="raise", order="C": None,
    "result_type": lambda *arrays_and_dtypes: None,
    "shares_memory": lambda a, b, /, max_work=-1: None,
    "unpackbits": lambda a, /, axis=None, count=None, bitorder="big": None,
    "unravel_index": lambda indices, shape, order="C": None,
    "vdot": lambda a, b, /: None,
    "where": lambda condition, x=None, y=None, /: None,
}


@functools.cache
def signature(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of one of NumPy's functions, or of ours."""
    try:
        return inspect.signature(function)
    except ValueError:
        return inspect.signature(_COMPILED[function.__name__])
