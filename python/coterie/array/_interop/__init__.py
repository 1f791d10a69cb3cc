"""Arrays in other libraries: NumPy's protocols, Dask, xarray and notebooks."""
