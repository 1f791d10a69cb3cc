"""Operations on a cluster: diagnosis, backups, archives, audits and certificates. `_cli` has the commands."""
