"""Fails unless `invalidate` finds the results for equal values of Django, and only those."""

import uuid

import django
from django.conf import settings
from django.db import models
from django.utils.functional import SimpleLazyObject
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy

import coterie

settings.configure(INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"])
django.setup()
User = django.apps.apps.get_model("auth.User")


class Status(models.TextChoices):
    PAID = "paid"


GROUPS = [
    ["paid", Status.PAID, mark_safe("paid"), gettext_lazy("paid")],
    [User(pk=1, username="ann"), User(pk=1, username="anne"), SimpleLazyObject(lambda: User(pk=1))],
]
with coterie.connect("memory:") as client:
    function = client.cached("ids", ttl=600)(lambda _: uuid.uuid4())
    other = User(pk=2)
    kept = function(other)
    for group in GROUPS:
        for invalidated in group:
            before = [*map(function, group)]
            assert [*map(function, group)] == before
            function.invalidate(invalidated)
            assert not set(before) & set(map(function, group)), invalidated
    assert function(other) == kept
