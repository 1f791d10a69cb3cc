"""Decides what workers see of the program's globals, if they import its modules again.

They get the globals that `settings=` names. Without it, they refuse to work if a global differs from the program's.

- `snapshots.py`, `named.py`, `descriptions.py`: the program's side of named settings.
- `receiver.py`, `merging.py`, `watching.py`: the worker's side.
- `digests.py`, `comparison.py`: the comparison, if nothing is named. `assignments.py` finds the libraries' globals for it.
- `libraries.py`: the settings that libraries keep behind functions.
- `calls.py`, `constants.py`: how joblib and spawned bags use these.

Terms
-----
- A *description* records one of the program's objects. The worker's object that stands for it is its *counterpart*.
- An *obstacle* is a named value that cannot be copied. The worker then refuses to work.
- An object is *withheld* if the worker has left out its changes. They must not arrive through another module either.
"""
