"""Flask-Limiter and slowapi run on Coterie by an address."""

import fastapi
import flask
import flask_limiter
import pytest
import slowapi
from fastapi.testclient import TestClient

import coterie.limits  # noqa: F401 - registers the addresses

pytestmark = [pytest.mark.ci, pytest.mark.parametrize("strategy", [None, "moving-window"])]


@pytest.fixture(params=["local", "etcd"])
def uri(request, servers, tmp_path):
    return f"coterie+local:{tmp_path}" if request.param == "local" else f"coterie+{servers('etcd').url}"


def test_two_flask_applications_share_a_limit(uri, strategy):
    def application():
        app = flask.Flask(__name__)
        limiter = flask_limiter.Limiter(
            lambda: "ann",
            app=app,
            default_limits=["3/hour"],
            storage_uri=uri,
            strategy=strategy,
            headers_enabled=True,
        )
        app.add_url_rule("/", "home", lambda: "hello")
        limiter.reset()
        return app.test_client(), limiter

    (first, one), (second, other) = application(), application()
    with one.storage.storage, other.storage.storage:
        responses = [browser.get("/") for browser in (first, second) * 2]
    assert [each.status_code for each in responses] == [200, 200, 200, 429]
    assert [each.headers["X-RateLimit-Remaining"] for each in responses] == ["2", "1", "0", "0"]
    assert 3500 < int(responses[-1].headers["Retry-After"]) <= 3640


def test_slowapi_limits_a_route(uri, strategy):
    app = fastapi.FastAPI()
    limiter = app.state.limiter = slowapi.Limiter(lambda: "ann", storage_uri=uri, strategy=strategy)
    limiter.reset()

    @app.get("/")
    @limiter.limit("2/hour")
    async def home(request: fastapi.Request):
        return request.method

    with limiter.limiter.storage.storage, TestClient(app) as browser:
        assert [browser.get("/").status_code for _ in range(3)] == [200, 200, 429]
