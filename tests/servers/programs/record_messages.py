"""Runs tasks on Dask that need some of the program's modules, and prints which secrets were sent."""

import os
import sys

import account
import shop
from distributed.comm import tcp

import coterie
from coterie import bag
from coterie._serialization.settings.digests import digest_module

sent = []
own_to_frames = tcp.to_frames


async def to_frames(*args, **options):
    frames = await own_to_frames(*args, **options)
    sent.extend(map(bytes, frames))
    return frames


tcp.to_frames = to_frames
os.environ["SHOP_KEY"] = "key-in-environment"
shop.TOKEN = "token-in-global"
shop.RATE = 3
words = bag.from_sequence(["account", "shop"])
assert words.map(len).compute(engine=sys.argv[1]) == [7, 4]
try:
    words.map(shop.repeat).compute(engine=sys.argv[1])
except coterie.ConfigError as error:
    assert "shop.RATE, shop.TOKEN" in str(error)
with coterie.Pool(1, engine=sys.argv[1], settings=["shop.RATE"]) as pool:
    assert pool.apply(shop.repeat, ["account"]) == "account" * 3

secrets = {
    "needed source": b"def repeat",
    "other source": account.PASSWORD.encode(),
    "value": shop.TOKEN.encode(),
    "digest": digest_module("shop")["TOKEN"],
    "environment": os.environ["SHOP_KEY"].encode(),
}
print([name for name, secret in secrets.items() if any(secret in frame for frame in sent)])
