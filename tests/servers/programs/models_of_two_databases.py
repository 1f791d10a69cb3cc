"""The names that the manual's transaction with Django uses. The argument is the port of a PostgreSQL server."""

import sys

import django
from django.conf import settings
from django.db import models
from django.db.models import F  # noqa: F401 - for the manual's lines

import coterie

SERVER = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": sys.argv[1], "USER": "test"}
settings.configure(DATABASES={"default": SERVER | {"NAME": "stock"}, "sales": SERVER | {"NAME": "sales"}})
django.setup()
client = coterie.connect("memory:", timeout=60)


class Article(models.Model):
    name = models.TextField(primary_key=True)
    number = models.IntegerField()

    class Meta:
        app_label, db_table = "shop", "bolts"


class Sale(models.Model):
    article = models.TextField(primary_key=True)

    class Meta:
        app_label, db_table = "shop", "sold"
