"""How a masked array is represented: as two arrays, its elements and its mask."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from coterie.array._core.base import Array
from coterie.array._core.unresolved import Unresolved, promise

if TYPE_CHECKING:
    from coterie.array._core.resolver import Resolver


# The fields of a record that stands for an element of a masked array, as functions on chunks return them.
MASKED = ("_data", "_mask")


class Masked(Unresolved):
    """An array with a mask: the engine computes the elements, and for each whether it is masked."""

    def __init__(self, data: Array, mask: Array, fill_value: Any = None) -> None:
        super().__init__(data, mask)
        self.data, self.mask = self.inputs
        self.fill_value = fill_value

    def step(self, resolver: Resolver) -> Array:
        data, mask = resolver.known(self.inputs)
        # Resolver.resolve() knows that an array is finished by its `_unresolved` being the very step that returned it.
        return promise(Masked(data, mask, self.fill_value) if self.needs else self, data.chunks, data.dtype)

    def check_as_input(self) -> None:
        # Operations with a rule for masks take masked arrays apart first. Any other one would lose the mask.
        raise refuse_mask()

    def joined(self, data: Any, mask: Any) -> Any:
        """Return the masked array of NumPy's for computed elements and their masks; of one element, that or `masked`."""
        return np.ma.MaskedArray(data, mask, fill_value=self.fill_value)[() if np.ndim(data) == 0 else ...]


def is_masked(thing: Any) -> bool:
    """Whether this is a chunked array with a mask."""
    return isinstance(thing, Array) and isinstance(thing._unresolved, Masked)


def with_mask(dtype: Any) -> np.dtype[Any]:
    """Return the dtype of records that have an element and its mask."""
    return np.dtype([(MASKED[0], dtype), (MASKED[1], bool)])


def refuse_mask(function: Any = None) -> TypeError:
    """Return the error for a function that would ignore a mask."""
    name = getattr(function, "__name__", "_")
    return TypeError(
        f"{'this operation' if name.startswith('_') else f'{name}()'} does not support masked arrays; replace the masked "
        "elements by da.ma.filled(x, value), or leave them out: da.ma.getdata(x)[~da.ma.getmaskarray(x)]"
    )


def unmasked(x: Array, function: Any = None) -> Array:
    """Return the argument of a function that has no rule for masks; raise an error if it has a mask."""
    if is_masked(x):
        raise refuse_mask(function)
    return x


def has_mask(thing: Any) -> bool:
    """Whether this is a masked array: a chunked one, or one of NumPy's."""
    return is_masked(thing) or isinstance(thing, np.ma.MaskedArray)


def parts_of(x: Array) -> Masked | None:
    """Return the elements, the mask and the fill value of a masked array; None for another one."""
    return x._unresolved if isinstance(x._unresolved, Masked) else None
