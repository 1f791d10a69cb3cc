"""What all parts of the package share: sizes, types, addresses, durable writes, and how names are exported."""
