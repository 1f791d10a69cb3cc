"""Fixtures for the tests of estimators."""

import pytest

from coterie.ml import _rows


@pytest.fixture(params=["one block", "many blocks"])
def blocks(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Split even small data into several blocks, and each block into several cache-sized parts."""
    if request.param == "many blocks":
        monkeypatch.setattr(_rows, "_BLOCK", 4000)
        monkeypatch.setattr(_rows, "_IN_CACHE", 1000)
