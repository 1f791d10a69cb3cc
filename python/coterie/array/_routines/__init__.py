"""The functions on arrays, with NumPy's and dask's names. They build on `_core`."""
