"""Lets a queue's consumers choose their items from a local copy, as they do with etcd."""

import pytest

import coterie
from coterie._cluster.recipes.queues import choosers_async, choosers_sync


def choose_from_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **_named: object) -> None:
        raise coterie.RequestError("this backend does not choose items")

    for module in (choosers_async, choosers_sync):
        monkeypatch.setattr(module.MemberChooser, "take", refuse)


@pytest.fixture(name="any_chooser", params=["members choose", "a copy chooses"])
def any_chooser_fixture(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "a copy chooses":
        choose_from_copy(monkeypatch)
