"""For threads. `scripts/unasync.py` generates this directory from `asynchronous`."""
