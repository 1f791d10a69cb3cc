"""Helpers that tests share. `tests/README.md` lists them by subject."""
