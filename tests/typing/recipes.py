"""A user's shared objects, counters and cached functions."""

from collections.abc import Callable
from typing import assert_type, cast

import coterie
from coterie import aio
from coterie.client import SharedObject

client = coterie.connect("memory:")


class Bank:
    def pay(self, amount: int) -> bool:
        return amount > 0


def objects() -> None:
    assert_type(client.object("bank", Bank).pay(1), bool)
    assert_type(client.object("bank", lambda: Bank(), version=2), Bank)  # noqa: PLW0108
    assert_type(client.object("prices", dict[str, int])["tea"], int)
    untyped = client.object("prices", dict)  # pyright: ignore[reportUnknownVariableType]
    untyped["tea"] = 3
    annotated: dict[str, int] = client.object("prices", dict)  # pyright: ignore[reportUnknownVariableType]
    annotated["tea"] = 3
    with cast("SharedObject", client.object("bank", Bank)) as bank:
        bank.pay(1)
    with client.counter("visits") as visits:
        assert_type(visits.add(2), int)
        assert_type(visits.value, int)
        assert_type(visits > 1, bool)
        assert_type(visits == 1, bool)
    assert_type(client.counter("visits", linearizable=False).value, int)


@client.cached("rates", ttl=60)
def rate(currency: str) -> float:
    return len(currency)


class Shop:
    @client.cached("prices", ttl=60)
    def price(self, item: str) -> int:
        return len(item)

    @classmethod
    @client.cached("names", ttl=60)
    def name(cls, number: int) -> str:
        return str(number)

    @staticmethod
    @client.cached("taxes", ttl=60)
    def tax(item: str) -> float:
        return len(item)

    @property
    @client.cached("sizes", ttl=60)
    def size(self) -> int:
        return 1


def functions(shop: Shop) -> Callable[[str], float]:
    assert_type(rate("usd"), float)
    assert_type(rate.invalidate("usd"), None)
    rate(1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    assert_type(shop.price("tea"), int)
    shop.price(1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    assert_type(Shop.price(shop, "tea"), int)
    assert_type(shop.price.invalidate("tea"), None)
    assert_type(Shop.name(1), str)
    assert_type(shop.name(1), str)
    assert_type(Shop.tax("tea"), float)
    assert_type(shop.tax("tea"), float)
    assert_type(shop.size, int)
    return rate


async def main(client: aio.Client) -> None:
    @client.cached("rates", ttl=60)
    async def rate(currency: str) -> float:
        return len(currency)

    assert_type(await rate("usd"), float)
    assert_type(await rate.delete(), None)
    assert_type(await (await client.counter("visits")).add(), int)
    assert_type(await (await client.counter("visits")).value, int)
    async with await client.object("prices", dict[str, int]) as prices:
        await prices.update(tea=3)
        assert await prices.get("tea") > len(await prices.synced())
    bank: aio.SharedObject = await client.object("bank", Bank)
    await bank.pay(1)
