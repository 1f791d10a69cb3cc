"""What all parts of the package share: sizes, types, addresses, durable writes, hooks for forks, and how names are exported."""
