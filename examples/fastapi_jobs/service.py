"""A FastAPI service that announces its orders by webhook. It needs SQLAlchemy, psycopg, httpx and PostgreSQL.

Two rate limits hold over all its processes: one for each user, and one for its calls to the partner.

Set PGHOST, PGUSER, PGDATABASE, COTERIE_URL and WEBHOOK_URL, and then run:

    uvicorn service:app
    coterie worker service

`pytest` runs its tests, which need no cluster and no worker.
"""

import asyncio
import contextlib
import math
import os
from datetime import timedelta

import httpx
from fastapi import Depends, FastAPI, HTTPException, Request
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from coterie.tasks import Tasks, current_job

engine = create_async_engine("postgresql+psycopg://", pool_pre_ping=True)
http = httpx.AsyncClient(timeout=30, trust_env=False)
tasks = Tasks("service", tries=8)


@contextlib.asynccontextmanager
async def lifespan(_app):
    async with engine.begin() as database:
        await database.execute(text("CREATE TABLE IF NOT EXISTS orders (id serial, item text, state text)"))
    yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


def limit_orders(request: Request):
    """Allow each user 30 orders a minute. A service with logins would use the user's id as the key."""
    decision = tasks.client.rate_limit("orders", 30, per=60).try_acquire(request.client.host)
    if not decision:
        raise HTTPException(429, headers={"Retry-After": str(math.ceil(decision.retry_after))})


@app.post("/orders", dependencies=[Depends(limit_orders)])
async def order(item: str):
    async with engine.begin() as database:
        insert = text("INSERT INTO orders (item, state) VALUES (:item, 'new') RETURNING id")
        order_id = await database.scalar(insert, {"item": item})
    job = await asyncio.to_thread(announce.enqueue, order_id)
    return {"order": order_id, "job": job.id}


@app.get("/jobs/{job_id}")
def job_status(job_id: str):
    return tasks.job(job_id).status()


@tasks.around_process
async def connections():
    yield
    await engine.dispose()


@tasks.task(rate=10, per=1, time_limit=timedelta(minutes=1))
async def announce(order_id):
    async with engine.begin() as database:
        update = text("UPDATE orders SET state = 'announced' WHERE id = :id RETURNING item")
        item = await database.scalar(update, {"id": order_id})
    # The receiver can tell by the key that a job has run twice.
    headers = {"Idempotency-Key": current_job().id}
    response = await http.post(os.environ["WEBHOOK_URL"], json={"item": item}, headers=headers)
    response.raise_for_status()
