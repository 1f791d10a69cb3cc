"""The settings under which Django's cases run. The cache's address comes from the environment."""

SECRET_KEY = "only for tests"
USE_TZ = False
INSTALLED_APPS = ["django.contrib.sessions", "cache", "sessions_tests"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3"}}
CACHES = {"default": {"BACKEND": "coterie.django.Cache"}}
