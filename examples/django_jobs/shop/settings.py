import os

SECRET_KEY = "only for this example"  # noqa: S105 - nothing is signed
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "CONN_MAX_AGE": 600,
        "CONN_HEALTH_CHECKS": True,
        "ATOMIC_REQUESTS": True,
    }
}
DEFAULT_FROM_EMAIL = "shop@example.com"
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.console.EmailBackend"}}

# These tries outlast a restart of the database.
TASKS = {"default": {"BACKEND": "coterie.tasks.DjangoBackend", "OPTIONS": {"tries": 8}}}
