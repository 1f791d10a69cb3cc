"""What operators do with a cluster: diagnosis, backups, archives, audits and certificates. `_cli` has the commands."""
