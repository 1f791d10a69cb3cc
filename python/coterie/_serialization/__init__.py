"""Decides what a worker already has, and sends it the rest.

- `namespaces.py`, `imported.py`, `copied.py`: which of the script's definitions a worker has, by how it has started.
- `pickler.py`, `by_value.py`, `reducing.py`: the pickler; the globals that a function carries; parts for reducers.
- `initialized.py`, `generators.py`: what a worker keeps instead of a copy.
- `conflicts.py`: refuses a task that would see two values of one global.
- `introspection.py`, `script.py`: read functions, and the script's source, without running them.
- `fingerprints.py`: notices that a value has changed.
- `settings/`: gives a new interpreter the data that the program has changed in its modules.
"""
