"""A server that is down does not hold up Flask-Limiter's fallback, and an election does not trigger it."""

import asyncio
import time

import flask
import flask_limiter
import pytest
from limits.storage import storage_from_string

import coterie
import coterie.limits
from support.waiting import eventually

# So long that a request which waits for it is unmistakable.
TIMEOUT = 60


class Site:
    def __init__(self, uri, **options):
        app = flask.Flask(__name__)
        self.limiter = flask_limiter.Limiter(
            lambda: "ann",
            app=app,
            default_limits=["1000/hour"],
            storage_uri=uri,
            storage_options={"timeout": TIMEOUT, **options},
            headers_enabled=True,
            in_memory_fallback_enabled=True,
        )
        app.add_url_rule("/", "home", lambda: "hello")
        self.browser = app.test_client()
        self.limiter.reset()

    def visit(self):
        """Return the number of requests that the storage in use has counted."""
        return 1000 - int(self.browser.get("/").headers["X-RateLimit-Remaining"])

    def check_outage(self, begin, end):
        with self.limiter.storage.storage:
            assert [self.visit() for _ in range(10)][-1] == 10
            begin()
            began = time.monotonic()
            try:
                assert [self.visit() for _ in range(3)] == [1, 2, 3]
                assert not self.limiter.storage.check()
                assert time.monotonic() - began < TIMEOUT / 10
            finally:
                end()
            eventually(self.limiter.storage.check)
            eventually(lambda: self.visit() and self.limiter.limiter.storage is self.limiter.storage)
            assert self.visit() > 10


@pytest.mark.parametrize(
    ("begin", "end"), [pytest.param("kill", "restart", marks=pytest.mark.ci), ("pause", "resume")]
)
def test_the_fallback_takes_over_while_the_only_member_is_down(begin, end):
    with coterie.Cluster(1, processes=True) as cluster:
        site = Site(cluster.url, secret=cluster.secret)
        number = cluster.wait_for_leader()
        site.check_outage(lambda: getattr(cluster, begin)(number), lambda: getattr(cluster, end)(number))


@pytest.mark.parametrize(("begin", "end"), [("stop", "start"), ("pause", "resume")])
def test_the_fallback_takes_over_while_etcd_is_down(servers, begin, end):
    server = servers("etcd")
    Site(f"coterie+{server.url}").check_outage(getattr(server, begin), getattr(server, end))


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_an_election_is_no_outage_and_counts_no_hit_twice(fault):
    with coterie.Cluster(3, processes=True) as cluster:
        site = Site(cluster.url, secret=cluster.secret)
        with site.limiter.storage.storage:
            assert [site.visit() for _ in range(3)] == [1, 2, 3]
            getattr(cluster, fault)(cluster.wait_for_leader())
            assert [site.visit() for _ in range(3)] == [4, 5, 6]


def test_a_hit_waits_for_an_election_that_takes_long():
    async def main():
        storage = storage_from_string(f"async+{cluster.url}", secret=cluster.secret, timeout=TIMEOUT)
        async with storage.storage:
            assert await storage.incr("x", 600) == 1
            leader = cluster.wait_for_leader()
            for number in (leader, (leader + 1) % 3):
                cluster.kill(number)
            hit = asyncio.create_task(storage.incr("x", 600))
            assert not (await asyncio.wait([hit], timeout=2))[0]
            cluster.restart(leader)
            assert await hit == 2

    with coterie.Cluster(3, processes=True) as cluster:
        asyncio.run(main())


def test_the_storage_for_asyncio_gives_up_on_a_member_that_is_down():
    async def main():
        storage = storage_from_string(f"async+{cluster.url}", secret=cluster.secret, timeout=TIMEOUT)
        async with storage.storage, asyncio.timeout(TIMEOUT / 10):
            assert await storage.incr("x", 600) == 1
            cluster.kill(cluster.wait_for_leader())
            with pytest.raises(coterie.UnknownOutcomeError, match="no member could be reached"):
                await storage.incr("x", 600)
            assert not await storage.check()
            with pytest.raises((coterie.UnavailableError, coterie.UnknownOutcomeError)):
                await storage.clear("x")

    with coterie.Cluster(1, processes=True) as cluster:
        asyncio.run(main())
