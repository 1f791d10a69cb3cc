"""The settings for `with_django`."""

import jobs  # noqa: F401 - it silences the log

TASKS = {"default": {"BACKEND": "coterie.tasks.DjangoBackend"}}
