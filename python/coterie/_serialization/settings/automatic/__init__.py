"""Finds the program's settings automatically. This package is closed: it never again changes which value a worker gets.

It may only gain a warning or lose a cost. No comparison of two imports can tell a setting from a process's own state,
so each new rule breaks other programs. Named settings are the supported way, and import nothing from here.
`snapshots.py` states the rule.

Terms
-----
- A *set-up* is code that runs once, behind a flag, as in ``if not _ready: ...``.
- A variable is *chosen* if the script or a function on the caller's stack assigns it.
- A change by a set-up is *disputed* if it may also be a setting. It counts as an obstacle, and causes a warning.
"""
