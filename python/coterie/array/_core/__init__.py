"""The state of an array, and its computation.

Of the other directories, this one imports only `_sources`. It reaches Dask through `adapters`.
"""
