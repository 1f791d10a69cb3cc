"""Shared helpers: sizes, types, addresses, durable writes, fork hooks, and the export of public names."""
