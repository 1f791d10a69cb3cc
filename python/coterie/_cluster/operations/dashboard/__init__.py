"""The page of `coterie dashboard`.

`server` serves the files `page.*` and the data from `overview`, which gets the store's contents from `contents`.
"""
