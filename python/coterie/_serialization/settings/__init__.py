"""Gives jobs and joblib's calls the program's settings. `snapshots.py` states the rule.

- `snapshots.py`, `descriptions.py`: the program's side.
- `named.py`: the settings that the user names, for which nothing is analyzed.
- `receiver.py`, `module_merges.py`, `merging.py`, `watching.py`: the worker's side.
- `assignments.py`, `libraries.py`: what the source assigns; settings that libraries keep behind functions.
- `setups.py`: the code that runs once, which a worker must run itself.
- `calls.py`, `constants.py`: how joblib and spawned bags use these.

Terms
-----
- A *description* records one of the program's objects. The worker's object that stands for it is its *counterpart*.
- A *set-up* is code that runs once, behind a flag, as in ``if not _ready: ...``.
- A variable is *chosen* if the script or a function on the caller's stack assigns it.
- An *obstacle* is a change that cannot be copied. The worker then takes none of that module's changes.
- A change by a set-up is *disputed* if it may also be a setting. It counts as an obstacle, and causes a warning.
- An object is *withheld* if the worker has left out its changes. They must not arrive through another module either.
"""
