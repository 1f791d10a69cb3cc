"""Helpers for tests of how objects, errors and settings reach other processes."""
