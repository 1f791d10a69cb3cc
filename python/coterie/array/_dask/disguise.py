"""Makes our arrays pass for Dask's, which libraries test for. Dask has no public way to do that.

- Libraries recognize a chunked array by ``isinstance(x, dask.array.Array)``, so `x.__class__` reports a subclass.
- `dask.array.from_array` refuses such an object, and `asarray` returns it unconverted. These callers see the real class.
- `dask.dataframe` looks up the real class in a registry, which exists only once it is imported. Importing it here would
  load pandas for every program, so an import hook waits for it.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Hashable
from typing import cast

from coterie._base.borrowed import dask as borrowed_dask, dask_dataframe
from coterie.array._core.base import Array
from coterie.array._dask.collection import meta_of


def apparent_class(x: Array) -> type:
    """Return the class that `x.__class__` reports."""
    theirs = borrowed_dask.array_class()
    if theirs is None:  # no caller can test for Dask's class before it is loaded
        return type(x)
    if borrowed_dask.is_converting(sys._getframe().f_back):  # noqa: SLF001 - documented by Python
        return type(x)
    return _joint_class(cast("Hashable", type(x)), cast("Hashable", theirs))


@functools.cache
def _joint_class(ours: type, theirs: type) -> type:
    members = {"__module__": ours.__module__, "__new__": lambda _, *args, **kwargs: ours(*args, **kwargs)}
    return type(ours.__name__, (ours, theirs), members)


class _DataFrames:
    """Tells `dask.dataframe`, once it is imported, that our arrays hold NumPy's."""

    def find_spec(self, *_: object) -> None:
        """Find no module. Python calls this for each import, also for those that follow Dask's dispatch module."""
        dask_dataframe.register_array_class(Array, meta_of)


sys.meta_path.insert(0, _data_frames := _DataFrames())
_data_frames.find_spec()
