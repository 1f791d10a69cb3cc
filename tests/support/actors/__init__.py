"""Helpers for tests of `coterie.testing`."""
