"""FastAPI and Django applications run as actors, with the fixtures that their teams have."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import fastapi
import httpx
import pytest
from fastapi.testclient import TestClient

import coterie
import coterie.aio
from coterie.testing import actors
from support.actors.simulation import report_of, running

pytestmark = pytest.mark.usefixtures("nothing_is_saved")


def new_app(client, url, secret):
    @contextlib.asynccontextmanager
    async def lifespan(app):
        async with coterie.aio.connect(url, secret=secret) as app.state.client:
            app.state.own_lock = asyncio.Lock()
            app.state.lock = app.state.client.lock("seat")
            yield

    app = fastapi.FastAPI(lifespan=lifespan)

    @app.middleware("http")
    async def pass_on(request, call_next):
        return await call_next(request)

    @app.post("/later")
    async def later():
        async def sell():
            await asyncio.sleep(5)
            await app.state.client.kv.put("seat", "sold")

        app.state.task = asyncio.create_task(sell())

    @app.post("/plain/wrong")
    def plain_wrong():
        return "seat" not in client.kv and bool(client.kv.put("seat", "sold"))

    @app.post("/plain/right")
    def plain_right():
        return bool(client.kv.compare_and_swap("seat", None, "sold"))

    @app.post("/async/wrong")
    async def async_wrong():
        kv = app.state.client.kv
        return await kv.get("seat") is None and bool(await kv.put("seat", "sold"))

    @app.post("/async/right")
    async def async_right():
        async with app.state.own_lock, app.state.lock:
            return await async_wrong()

    return app


@pytest.fixture(scope="module")
def cluster():
    with coterie.Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def app(cluster):
    with cluster.connect() as client:
        yield new_app(client, cluster.url, cluster.secret)
        assert len(client.kv) == 0


def check_sales(world, buy):
    customers = [world.start(buy) for _ in range(2)]
    world.run()
    results = [customer.result for customer in customers if customer.state == "returned"]
    assert sum(results) <= 1
    assert len(results) < 2 or sum(results) == 1


@pytest.mark.parametrize("endpoint", ["plain", "async"])
@pytest.mark.parametrize("entered_by", [pytest.param("fixture", marks=pytest.mark.ci), "test", "actor"])
def test_a_race_in_an_endpoint_is_found_and_its_fix_passes(app, endpoint, entered_by):
    def buy(http, path):
        with TestClient(app) if entered_by == "actor" else contextlib.nullcontext(http) as own:
            return own.post(path).json()

    @actors(seeds=8, faults=["crash"], shrink=0)
    def test(world, http, path):
        with TestClient(app) if entered_by == "test" else contextlib.nullcontext(http) as own:
            check_sales(world, lambda: buy(own, path))

    with TestClient(app) if entered_by == "fixture" else contextlib.nullcontext() as http:
        test(http, f"/{endpoint}/right")
        test = actors(seeds=8, faults=[])(test.__wrapped__)
        assert "had written 'sold' to 'seat'" in report_of(lambda: test(http, f"/{endpoint}/wrong"))


@pytest.mark.parametrize("endpoint", ["plain", "async"])
def test_concurrent_requests_in_one_process_race(app, endpoint):
    async def serve(path):
        transport = httpx.ASGITransport(app)
        async with (
            app.router.lifespan_context(app),
            httpx.AsyncClient(transport=transport, base_url="http://shop") as http,
        ):
            return await asyncio.gather(http.post(path), http.post(path))

    @actors(seeds=8, faults=[], shrink=0)
    def test(world, path):
        server = world.start(serve, path)
        world.run()
        assert sum(response.json() for response in server.result) == 1

    test(f"/{endpoint}/right")
    assert report_of(lambda: test(f"/{endpoint}/wrong"))


def test_a_task_that_an_endpoint_has_started_finishes(app):
    @actors(seeds=2, faults=[])
    def test(world, http):
        world.start(http.post, "/later")
        world.run()
        assert "seat" in world.client.kv

    with TestClient(app) as http:
        test(http)


@pytest.mark.ci
def test_a_task_of_a_lifespan_cannot_write_for_an_actor(cluster):
    pending = []

    async def flush():
        while True:
            await asyncio.sleep(0.01)
            while pending:
                client.kv[pending.pop()] = "sold"

    @contextlib.asynccontextmanager
    async def lifespan(app):
        app.state.task = asyncio.create_task(flush())
        yield

    app = fastapi.FastAPI(lifespan=lifespan)
    app.post("/")(lambda: pending.append("seat"))
    with cluster.connect() as client:
        with TestClient(app) as http:
            test = running(lambda: http.post("/"))
            assert "changes a collection" in report_of(test, coterie.ConfigError)
            time.sleep(0.05)
        assert "seat" not in client.kv


def run_site(directory, **variables):
    shutil.copytree(Path(__file__).with_name("actor_site"), directory, dirs_exist_ok=True)
    variables = os.environ | variables | {"DJANGO_SETTINGS_MODULE": "shop.settings"}
    for command in (
        ["pytest", "-q", "check_with_pytest.py"],
        ["django", "test", "check_with_django", "--noinput"],
    ):
        result = subprocess.run(
            [sys.executable, "-m", *command],
            cwd=directory,
            env=variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr


def test_a_django_site_runs_on_sqlite(tmp_path):
    run_site(tmp_path)


def run_example(directory, **variables):
    example = Path(__file__).parents[2] / "examples/application_faults/test_unlocked_row.py"
    command = [sys.executable, "-m", "pytest", "-q", "--coterie-seeds=20", shutil.copy(example, directory)]
    variables = {name: value for name, value in os.environ.items() if name != "TEST_DATABASE_URL"} | variables
    result = subprocess.run(
        command, cwd=directory, env=variables, capture_output=True, text=True, check=False
    )
    assert "1 failed, 1 passed" in result.stdout
    assert "had run UPDATE shop_product" in result.stdout


def test_the_example_runs_on_sqlite(tmp_path):
    run_example(tmp_path)


def test_uvloop_is_refused():
    uvloop = pytest.importorskip("uvloop")

    async def write():
        async with coterie.aio.connect("memory:") as client:
            await client.kv.put("color", "red")

    with pytest.raises(coterie.ConfigError, match="uvloop cannot wait in simulated time"):
        running(lambda: uvloop.run(write()))()
