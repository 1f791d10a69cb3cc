"""Pools whose tasks run on a Dask or Ray cluster."""
