import os

import django
from django.conf import settings
from django.core.cache import caches
from django.utils import timezone, translation
from shop_notes import note

from coterie.tasks import Tasks

tasks = Tasks("shop", retry_delays=[0])

settings.configure(TIME_ZONE="UTC")
django.setup()
backends = set()


def localize():
    backends.add(caches["default"])
    note(translation.get_language(), timezone.get_current_timezone_name())
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    return len(backends)


async def localize_on_loop():
    return localize()


tasks.task({"def": localize, "async def": localize_on_loop}[os.environ["TASK_KIND"]], name="localize")
