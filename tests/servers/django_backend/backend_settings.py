SECRET_KEY = "for tests"
ROOT_URLCONF = "commit_cases"
DATABASES = {
    name: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"} for name in ("default", "other")
}
TASKS = {
    "default": {"BACKEND": "coterie.tasks.DjangoBackend", "QUEUES": ["default", "bulk-mail"]},
    "patient": {"BACKEND": "coterie.tasks.DjangoBackend", "QUEUES": [], "OPTIONS": {"tries": 3}},
}
