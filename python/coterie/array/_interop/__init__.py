"""Arrays in other libraries: NumPy's protocols, xarray and notebooks."""
