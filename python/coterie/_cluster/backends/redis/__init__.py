"""The client's core for Redis."""
