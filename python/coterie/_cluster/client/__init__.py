"""Keys, watches, leases, locks and elections, on the core of any backend."""
