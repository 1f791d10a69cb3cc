"""Inspects the user's program without running it.

- `origins.py`: whether code is the user's or a library's.
- `objects.py`: the attributes that an object stores.
- `sources.py`: source text and syntax trees.
- `bytecode.py`: what the code of a function consists of.
- `imports.py`: the modules that code imports.
- `frames.py`: the frames of running code.
"""
