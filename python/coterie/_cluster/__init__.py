"""Clusters of members, and their clients. `coterie/__init__.py` shows which directory may import which."""
