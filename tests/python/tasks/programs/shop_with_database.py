import threading

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection

from coterie.tasks import Tasks

tasks = Tasks("shop", retry_delays=[0])

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()
barrier = threading.Barrier(4, timeout=30)


@tasks.task(tries=1)
def query():
    connection.cursor().execute("SELECT 1")
    barrier.wait()
    opened = id(connection.connection)
    barrier.wait()
    return opened


@tasks.task(tries=1)
async def query_later():
    return await sync_to_async(query.__wrapped__)()
