"""The state of an array, its expression, and the context in which it is computed.

It imports no other part of the package.

Terms
-----
- To *admit* another library's lazy or stored array is to convert it to one of ours; see `_runtime.foreign`.
- A *promise* is an array that the array engine cannot represent yet, as when its lengths are unknown; see `unresolved`.

`src/array/lib.rs` defines box, chunk, pass and tile.
"""
