"""A small Django site, which `test_actor_frameworks.py` tests with actors."""
