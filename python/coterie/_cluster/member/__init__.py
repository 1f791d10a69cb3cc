"""Members of a cluster, in this process and in child processes."""
