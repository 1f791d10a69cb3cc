"""The state of an array, and its computation.

Of the other directories, this one imports only `_sources`, and `_distributed` once a cluster is used.
It reaches Dask through `adapters`.

Terms
-----
- To *admit* another library's lazy or stored array is to convert it to one of ours; see `foreign`.
- A *misfit* is a block from a user's function whose shape differs from the declared chunks; see `misfits`.
- A *promise* is an array that the array engine cannot represent yet, as when its lengths are unknown; see `unresolved`.

`src/array/lib.rs` defines box, chunk, pass and tile.
"""
