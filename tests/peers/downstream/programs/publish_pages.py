"""Publishes pages through Wagtail's admin, and prints how many of them a search finds. It is run by `manage.py shell`."""

import time

from django.contrib.auth.models import User
from django.db import connection
from django.test import Client
from wagtail.models import Page

from coterie.tasks import Tasks

PAGES = 16

browser = Client()
browser.force_login(User.objects.create_superuser("editor"))
home = Page.objects.get(depth=2)
for number in range(PAGES):
    form = {"title": f"Teapot {number}", "slug": f"teapot-{number}", "action-publish": "action-publish"}
    response = browser.post(f"/admin/pages/add/home/homepage/{home.pk}/", form)
    assert response.status_code == 302, response.content
connection.close()

tasks = Tasks("django.default.default")
while tasks.queue.qsize():
    time.sleep(0.1)
print(len(Page.objects.live().search("teapot")), "found,", [failure.reason for failure in tasks.failures()])
