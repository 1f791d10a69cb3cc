"""Cached functions on etcd, ZooKeeper and Redis."""

from __future__ import annotations

from typing import Any

import coterie


def test_results_are_invalidated_also_while_they_are_computed(server: Any) -> None:
    prices = [3]
    with coterie.connect(server.url, timeout=30) as client:

        @client.cached("shop:prices", ttl=600)
        def price() -> int:
            prices[0] += 1
            if prices[0] == 4:
                price.invalidate()
            return prices[0]

        assert [price(), price(), price()] == [4, 5, 5]
        price.invalidate()
        assert [price(), price()] == [6, 6]
        price.delete()
        assert client.kv.count("coterie/cached/") == 0


def test_equal_arguments_are_invalidated_also_while_they_are_computed(server: Any) -> None:
    prices = [3]
    with coterie.connect(server.url, timeout=30) as client:

        @client.cached("shop:prices", ttl=600)
        def price(_article: float) -> int:
            prices[0] += 1
            if prices[0] == 4:
                price.invalidate(True)
            return prices[0]

        assert [price(1.0), price(1.0), price(1.0), price(1), price(2.0)] == [4, 5, 5, 6, 7]
        price.invalidate(True)
        assert [price(1.0), price(1), price(2.0)] == [8, 9, 7]
        price.invalidate(1)
        price.invalidate(2)
        assert client.kv.count("coterie/cached/") == 0
