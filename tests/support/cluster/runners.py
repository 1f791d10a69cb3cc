"""Lets clients run the commands of queues themselves, as they do with etcd."""

from math import inf

import pytest

from coterie._cluster.recipes.queues import machines_async, machines_sync


def run_in_client(monkeypatch: pytest.MonkeyPatch) -> None:
    never = property(lambda _: inf, lambda *_: None)
    for module in (machines_async, machines_sync):
        monkeypatch.setattr(module.QueueMachine, "_asks_members_at", never, raising=False)


@pytest.fixture(name="any_runner", params=["members run commands", "clients run commands"])
def any_runner_fixture(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "clients run commands":
        run_in_client(monkeypatch)
