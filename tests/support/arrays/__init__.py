"""Helpers for tests of arrays, bags and estimators."""
