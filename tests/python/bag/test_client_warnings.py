"""Dask's client hears of the elements that `skip_errors` drops."""

from __future__ import annotations

import pytest

from coterie import bag


@pytest.mark.slow
@pytest.mark.requires(package="distributed")
@pytest.mark.parametrize("is_shared", [False, True])
def test_skipped_elements_are_reported_to_dasks_client(is_shared):
    distributed = pytest.importorskip("distributed")
    options = {"n_workers": 1, "threads_per_worker": 1, "dashboard_address": None, "host": "127.0.0.1"}
    options["scheduler_kwargs"] = {"dashboard_address": "127.0.0.1:0"}  # otherwise it takes port 8787
    numbers = bag.from_sequence(["1", "two"], npartitions=1).map(int).skip_errors(ValueError)
    result = bag.concat([numbers, numbers.map(abs)]) if is_shared else numbers
    with (
        distributed.Client(processes=False, protocol="tcp", **options) as client,
        pytest.warns(UserWarning, match="1 element was skipped"),
    ):
        assert client.compute(result).result() == [1] * (1 + is_shared)
