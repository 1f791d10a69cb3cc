SECRET_KEY = "for tests"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = {
    "default": {"BACKEND": "coterie.tasks.DjangoBackend", "QUEUES": ["default", "bulk-mail"]},
    "patient": {"BACKEND": "coterie.tasks.DjangoBackend", "QUEUES": [], "OPTIONS": {"tries": 3}},
}
