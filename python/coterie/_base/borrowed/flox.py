"""The private interface of flox: how it reduces the groups of xarray's objects."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from coterie._base import borrowed

#: The oldest supported release.
OLDEST = 0, 10


@functools.cache
def wrap_reduction(wrapper: Callable[..., Any]) -> None:
    """Wrap `groupby_reduce` where `flox.xarray` calls it.

    The wrapper gets the original, the array and the labels. It relies on the keyword arguments `axis`,
    `expected_groups`, `min_count`, `isbin` and `method`.
    """
    import flox

    risk = "Reductions of xarray's groups may fail or differ"
    borrowed.check_release("flox", flox.__version__, OLDEST, risk)
    target = "flox.xarray:groupby_reduce"
    if borrowed.check_targets("flox", [target], "Dask reduces xarray's groups, outside of any memory limit"):
        borrowed.wrap(target, wrapper, is_imported_elsewhere=False)
