"""Decides what workers see of the program's globals, if they import its modules again.

They get copies of the globals that `settings=` names. Without it, they refuse to work if a global differs from the
program's. Where the replaced library's workers import too, that holds only for a *setting*: a global that always
starts with the same data.

- `snapshots.py` is the program's side, and `receiver.py` the worker's. `calls.py` carries both with joblib's calls.
- `digests.py`, `checksums.py`, `comparison.py`: the comparison, if nothing is named.
- `recognition.py`, `second_import.py`: which globals are settings.
- `named.py`, `transfer.py`: which globals the names select, and how they reach a worker.
- `places.py`, `copier.py`: which of a worker's objects are filled with a copy. Spawned bags use these too.
- `libraries.py`: the options that libraries keep behind functions. `warning_filters.py` is one of them.
"""
