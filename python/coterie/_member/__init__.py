"""Members of a cluster, in this process and in child processes.

- `member.py`: a member in this process.
- `cluster.py`: a whole cluster on one machine, for experiments, for tests, and for programs of one machine.
- `certificates.py`: certificates that are signed by a test authority.
- `command.py`, `access.py`, `backups.py`: the commands of `coterie`, whose work the other modules do.
"""

from __future__ import annotations
