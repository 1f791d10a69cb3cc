"""Gives jobs and joblib's calls the program's settings.

- `snapshots.py`, `descriptions.py`: the program's side.
- `named.py`: the settings that the user names, for which nothing is analyzed.
- `receiver.py`, `merging.py`, `watching.py`: the worker's side.
- `libraries.py`: the settings that libraries keep behind functions.
- `automatic/`: the analyzer, which extends both sides if nothing is named. `modes.py` chooses.
- `calls.py`, `constants.py`: how joblib and spawned bags use these.

Terms
-----
- A *description* records one of the program's objects. The worker's object that stands for it is its *counterpart*.
- An *obstacle* is a change that cannot be copied. The worker then takes none of that module's changes.
- An object is *withheld* if the worker has left out its changes. They must not arrive through another module either.
"""
