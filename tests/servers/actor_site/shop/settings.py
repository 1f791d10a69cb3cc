import os

SECRET_KEY = "for tests only"
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.views"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
TASKS = {"default": {"BACKEND": "coterie.tasks.DjangoBackend", "OPTIONS": {"url": "memory:shop"}}}
if port := os.environ.get("SITE_POSTGRES_PORT"):
    server = {"HOST": "127.0.0.1", "PORT": port, "USER": "test"}
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", **server}}
else:
    options = {"transaction_mode": "IMMEDIATE"}
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": options}}
