"""The exchange with Dask. A reader who does not care about Dask can skip this directory.

adapter                                   all that the lower layers may call
inputs, graphs                            Dask's objects as inputs of our arrays
collection, disguise, tasks, requests     our arrays as inputs of Dask's graphs
shared                                    the work that both sides need, which runs once
schedulers, progress                      the settings of Dask's schedulers, and its progress bars
lazy_writes                               xarray's delayed writes
"""

from coterie._base.exports import import_on_use

# Pickles of early releases expect these names in a module with the name of this package.
__getattr__ = import_on_use(
    __name__,
    dict.fromkeys(
        ("PerformanceWarning", "array_expr_enabled", "from_dask", "from_delayed"), f"{__name__}.collection"
    ),
)
