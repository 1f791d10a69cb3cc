"""The commands of `coterie`. Only `__main__` imports them.

A command has two functions: `declare_NAME(command)` adds its arguments to a parser, and `run_NAME(args)` prints and returns
the exit status, or None for 0. Commands share a module only if they need the same imports, so that each starts quickly.
Work that needs neither argparse nor printing is in `_cluster/operations`.
"""

#: For each command: its module, and its line in `coterie --help`.
COMMANDS = {
    "demo": ("demo", "run a short tour of the features"),
    "member": ("member", "run one member of a cluster"),
    "status": ("status", "show the members and the leader"),
    "doctor": ("doctor", "diagnose a cluster and suggest fixes"),
    "dashboard": ("dashboard", "show a cluster in a browser"),
    "logs": ("logs", "show the recent log records of all members"),
    "members": ("status", "list, add, remove and promote members, or transfer leadership"),
    "get": ("keys", "print the value of a key"),
    "put": ("keys", "set a key"),
    "delete": ("keys", "delete a key, or all keys with a prefix"),
    "list": ("keys", "print keys with their values"),
    "watch": ("keys", "print the changes of keys"),
    "lock": ("lock", "run a command while holding a lock"),
    "locks": ("locks", "show who holds a lock, and who waits for it"),
    "unlock": ("locks", "take a lock from a holder that hangs"),
    "worker": ("worker", "run the background tasks of a module"),
    "workers": ("workers", "show the workers of a module, their jobs, and the age of the oldest due job"),
    "jobs": ("jobs", "list the failed, waiting or running jobs of a module; retry or discard some"),
    "secret": ("credentials", "create a secret for authentication and encryption"),
    "certs": ("credentials", "create certificates for tests"),
    "roles": ("roles", "show and change the permissions of users"),
    "audit": ("audit", "verify the files of the audit trail"),
    "backup": ("backup", "save all keys of a cluster to a file"),
    "restore": ("backup", "create a member's data directory from a backup or an archive"),
    "archive": ("archive", "back up a cluster continuously, or verify an archive"),
    "accept-loss": ("accept_loss", "discard the damaged end of a member's write-ahead log"),
    "proxy": ("proxy", "balance HTTP or TCP connections over several backends"),
    "completion": ("completion", "print a completion script for a shell"),
}
