"""Helpers for tests of members, clients, backups and Raft."""
