"""The commands of `coterie`, one module each. Only `__main__` imports them.

A module has `declare(command)`, which adds its arguments to a parser, and `run(args)`, which prints and returns the exit
status. The work that needs neither is in `_cluster/operations`.
"""

#: Each command and its line in `coterie --help`. Its module has the same name, with `_` for `-`.
COMMANDS = {
    "demo": "run a short tour of the features",
    "member": "run one member of a cluster",
    "status": "show the members and the leader",
    "doctor": "say what is wrong with a cluster, and what to do",
    "dashboard": "show a cluster in a browser",
    "logs": "show the last records of all members",
    "members": "list, add, remove and promote members, or transfer the leadership",
    "get": "print the value of a key",
    "put": "set a key",
    "delete": "delete a key, or all keys with a prefix",
    "list": "print keys with their values",
    "watch": "print the changes of keys",
    "lock": "run a command while holding a lock",
    "secret": "create a secret, which authenticates and encrypts a cluster",
    "certs": "create certificates for tests",
    "roles": "say who may read, write, lock and administer",
    "audit": "check the files that members write with --audit",
    "backup": "save all keys of a cluster to a file",
    "restore": "create a member's data folder from a backup",
    "archive": "keep a full copy of a cluster and every change since",
    "accept-loss": "discard the damaged end of a member's journal",
    "proxy": "balance HTTP or TCP connections over several backends",
    "completion": "print a script that completes commands and options",
}
