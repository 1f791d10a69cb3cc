"""Helpers for tests of the proxy."""
