"""A web shop whose workers share a queue, an object and a cache.

Each request puts an order into the queue. Workers look up its price through the cache, and record the charge in the
object. A job may run twice, so a second charge for the same order is ignored. During a cluster outage, the service
responds with status 503. Start a cluster, and then run in this directory:

pip install fastapi gunicorn uvicorn-worker
SHOP_CLUSTER=coterie://127.0.0.1:7433 gunicorn shop:app --workers 2 --worker-class uvicorn_worker.UvicornWorker
curl -X PUT 'localhost:8000/orders/1?article=tea'; curl localhost:8000/charges

To deploy changed code, start the new release, and then send SIGTERM to the old one. Each old worker closes its
client, which returns unfinished jobs to the queue.
"""

import asyncio
import contextlib
import json
import logging
import os

from fastapi import FastAPI
from fastapi.responses import JSONResponse

import coterie
import coterie.aio

SHIPPING = 5
# After these, a request or a job can be repeated.
OUTAGES = (coterie.UnavailableError, coterie.UnknownOutcomeError, coterie.LockLostError)


class Ledger:
    def __init__(self):
        self.charges = {}

    def charge(self, order, price):
        # A job can run twice, so an order that was charged before keeps its amount.
        return self.charges.setdefault(order, price + SHIPPING)


async def look_up_price(article):
    await asyncio.sleep(0.05)  # stands for a slow request to another service
    return len(article)


async def work(shop):
    while True:
        try:
            async with await shop.orders.get() as job:
                order, article = json.loads(job.value)
                await shop.ledger.charge(order, await shop.price(article))
        except Exception:  # the job comes again after a pause; this task must go on
            logging.getLogger("shop").exception("a job has failed")
            await asyncio.sleep(0.1)


@contextlib.asynccontextmanager
async def lifespan(app):
    url, secret = os.environ["SHOP_CLUSTER"], os.environ.get("SHOP_SECRET_FILE")
    # Closing the client stores the ledger, and gives back the jobs in progress.
    async with coterie.aio.connect(url, secret=secret, timeout=20) as client:
        shop = app.state
        shop.orders = client.queue("orders")
        shop.ledger = await client.object("ledger", Ledger)
        shop.price = client.cached("prices", ttl=60)(look_up_price)
        workers = [asyncio.create_task(work(shop)) for _ in range(4)]
        yield
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)


app = FastAPI(lifespan=lifespan)
for outage in OUTAGES:
    app.add_exception_handler(outage, lambda _, error: JSONResponse(str(error), status_code=503))


@app.put("/orders/{order}", status_code=202)
async def place_order(order: str, article: str):
    await app.state.orders.put(json.dumps([order, article]), key=order)


@app.get("/charges")
async def charges():
    return {"shipping": SHIPPING, "charges": await app.state.ledger.charges}
