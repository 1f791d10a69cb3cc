"""Guards for all tests of arrays."""

from __future__ import annotations

from unittest import mock

import pytest

from coterie.array import Array
from coterie.array._distributed.plan import TaskPlan


@pytest.fixture(autouse=True)
def plans_pickle_no_array(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail if a function for a cluster's workers holds an array, because pickling it would compute it here."""

    def refuse(_: object) -> None:
        raise AssertionError("a block function holds a lazy array")

    monkeypatch.setattr(TaskPlan, "finish", mock.patch.object(Array, "__reduce__", refuse)(TaskPlan.finish))
