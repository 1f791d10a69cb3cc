"""Helpers for tests of background tasks."""
