"""The state of an array, and its computation.

Of the other directories, this one imports only `_sources`, and `_distributed` once a cluster is used.
It reaches Dask through `adapters`.
"""
