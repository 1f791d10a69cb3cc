"""A site's own tests. `test_django_backend.py` runs them with `manage.py test`, beside a real cluster."""

import os
from datetime import timedelta

from django.tasks import default_task_backend, task
from django.test import SimpleTestCase
from django.utils import timezone

from coterie.tasks import Tasks

tasks = Tasks("classic")
addressed = Tasks("addressed", os.environ["COTERIE_URL"], wait_for_commit=True)
calls = []


@task
def remind(customer):
    calls.append(customer)


@task(tries=2)
def sign_up(customer, *, has_failed=[]):  # noqa: B006 - it remembers the first try
    if not has_failed:
        has_failed.append(True)
        raise OSError
    remind.using(run_after=timezone.now() + timedelta(days=1)).enqueue(customer)


@tasks.task
def greet(customer):
    calls.append(customer)


class Draining(SimpleTestCase):
    def test_a_drain_runs_the_jobs_of_the_tests_in_their_order(self):
        calls.clear()
        sign_up.enqueue("later")
        remind.enqueue("second")
        remind.using(priority=1).enqueue("first")
        default_task_backend.drain()
        greet.enqueue("classic")
        tasks.drain()
        assert calls == ["first", "second", "later", "classic"]

    def test_a_job_that_no_test_drains_stays_in_memory(self):
        remind.using(backend="patient").enqueue("left behind")
        addressed.task(abs).enqueue(1)

    def test_a_drain_runs_the_failures_that_a_test_retries(self):
        results = [0, 1]
        flaky = Tasks("flaky", tries=1)
        flaky.task(lambda: 1 / results.pop(0)).enqueue()
        flaky.drain()
        assert flaky.queue.retry_failures() == 1
        flaky.drain()
        assert results == []


class Isolated(SimpleTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        greet.enqueue("for each test")

    def test_one(self):
        greet.enqueue("left behind")
        remind.enqueue("left behind")
        assert tasks.queue.qsize() == 2

    test_two = test_one
