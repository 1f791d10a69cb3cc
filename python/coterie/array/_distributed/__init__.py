"""Computing arrays on a cluster: `steps` divides each operation into pieces, and `plan` makes tasks of them.

`pickling` turns a lazy array into a program for any other process.
"""
