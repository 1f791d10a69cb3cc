from unittest import mock

import httpx
import pytest
import service
from fastapi.testclient import TestClient


@pytest.mark.usefixtures("coterie_tasks")
def test_an_order_is_announced_although_the_receiver_fails_at_first(monkeypatch):
    receiver = mock.Mock(side_effect=[httpx.Response(503), httpx.Response(204)])
    monkeypatch.setattr(service, "http", httpx.AsyncClient(transport=httpx.MockTransport(receiver)))
    monkeypatch.setenv("WEBHOOK_URL", "http://127.0.0.1/hook")
    with TestClient(service.app) as client:
        job = client.post("/orders", params={"item": "tea"}).json()["job"]

        client.portal.call(service.tasks.adrain)  # on the event loop that the engine uses

        assert client.get(f"/jobs/{job}").json() == "done"
    assert [call.args[0].headers["Idempotency-Key"] for call in receiver.call_args_list] == [job, job]
