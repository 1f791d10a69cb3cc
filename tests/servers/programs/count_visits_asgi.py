import contextlib
import os

import fastapi

import coterie.aio

client = coterie.aio.embed("a", listen=os.environ["LISTEN"], data_dir="data")


@contextlib.asynccontextmanager
async def lifespan(app):
    async with client:
        yield


app = fastapi.FastAPI(lifespan=lifespan)


@app.get("/")
async def visit():
    async with client.lock("door"):
        return [await (await client.counter("visits")).add(), os.getpid()]
