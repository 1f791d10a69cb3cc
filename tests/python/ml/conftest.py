"""Fixtures for the tests of estimators."""

import pytest


@pytest.fixture(params=["one block", "many blocks"])
def blocks(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Split even small data into several blocks, and each block into several cache-sized parts."""
    if request.param == "many blocks":
        monkeypatch.setattr("coterie.ml._rows._BLOCK", 4000)
        monkeypatch.setattr("coterie.ml._rows._IN_CACHE", 1000)
