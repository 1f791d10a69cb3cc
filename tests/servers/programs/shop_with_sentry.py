import logging
import os

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from shop_notes import note

from coterie.tasks import Tasks

tasks = Tasks("shop", retry_delays=[0])


class ToNotes(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            [error] = event["exception"]["values"]
            note(
                error["type"],
                error["stacktrace"]["frames"][-1]["function"],
                event.get("tags", {}).get("task"),
            )


reads_log = os.environ["REPORTER"] == "log"
sentry_sdk.init(transport=ToNotes(), integrations=[LoggingIntegration(event_level=logging.ERROR)] * reads_log)


@tasks.task(tries=1)
def divide():
    return 1 / 0


@tasks.around_job
def report():
    try:
        yield
    except Exception:
        if os.environ["REPORTER"] == "hook":
            sentry_sdk.capture_exception(tags={"task": "hook"})
        raise
