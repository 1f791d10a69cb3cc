"""A thread counts in a buffer that another has just swapped out and stored. Both must hold a lock.

The test fails for `wrong`, and passes for `right`.
"""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie.testing


class Views:
    def __init__(self, client):
        self.client = client
        self.lock = threading.Lock()
        self.pending = Counter()

    def flush(self):
        with self.lock:
            batch, self.pending = self.pending, Counter()
        for page, count in batch.items():
            self.client.counter(page).add(count)


def wrong(views, page):
    pending = views.pending
    with views.lock:
        pending[page] += 1


def right(views, page):
    with views.lock:
        views.pending[page] += 1


def serve(client, count):
    views = Views(client)
    with ThreadPoolExecutor() as threads:
        calls = [threads.submit(count, views, "home"), threads.submit(views.flush)]
    for call in calls:
        call.result()
    views.flush()


@pytest.mark.parametrize("count", [wrong, right])
@coterie.testing.actors
def test_each_view_is_stored(world, count):
    server = world.start(serve, world.client, count)
    world.run()
    assert server.state == "crashed" or world.client.counter("home").value == 1
