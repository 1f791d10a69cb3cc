"""Tasks need no server with a `local:` address, and their own clients outlive their cluster."""

import subprocess
import sys

import pytest

import coterie
from coterie.tasks import Tasks
from support.ports import free_ports
from support.programs import output_of, read_program
from support.tasks.workers import shop_fixture  # noqa: F401 - a fixture
from support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.slow

SHOP = read_program(__file__, "shop_with_own_client.py")
SETTINGS = """
TASKS = {"default": {"BACKEND": "coterie.tasks.DjangoBackend", "OPTIONS": {"url": "local:jobs"}}}
CACHES = {"default": {"BACKEND": "coterie.django.Cache", "LOCATION": "local:cache"}}
"""
DATABASES = 'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}'
ROLLBACKS = """
from django.db import transaction
from django.tasks import task

@task
def count_down(number):
    print(number)
    with transaction.atomic():
        if number:
            count_down.enqueue(number - 1)
        transaction.set_rollback(number == 1)
"""
SITE = """
from django.core.cache import cache
from django.tasks import task

@task
def remember():
    cache.set("color", "green")
"""


@pytest.mark.ci
def test_a_job_keeps_its_try_when_the_process_that_hosts_its_store_leaves(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COTERIE_URL", "local:jobs")
    (tmp_path / "shop.py").write_text(SHOP)
    tasks = Tasks("shop")
    job = tasks.task(lambda: None, name="work").enqueue()
    with subprocess.Popen(
        [sys.executable, "-m", "coterie", "worker", "shop", "--burst", "--concurrency=1"]
    ) as worker:
        eventually((tmp_path / "started").exists)
        tasks.client.close()
        (tmp_path / "go").touch()
        assert worker.wait(TIMEOUT) == 0
    with tasks.client as client:
        assert (job.result(timeout=0), client.kv["job"]) == (1, b"has written")


@pytest.mark.requires(package="django")
@pytest.mark.skipif(sys.version_info < (3, 12), reason="Django 6 needs Python 3.12")
def test_a_django_site_needs_only_its_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "shop.py").write_text(SITE)
    output_of("-c", "import shop; shop.remember.enqueue()")
    output_of("-m", "coterie", "worker", "settings", "--burst", "--concurrency=1")
    assert output_of("-c", "import shop; print(shop.cache.get('color'))") == "green\n"


@pytest.mark.parametrize("options", [[], ["--concurrency=2", "--processes=1"]])
def test_a_producer_and_a_worker_go_on_with_a_new_cluster(shop, monkeypatch, options):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setenv("COTERIE_URL", f"coterie://{address}")
    monkeypatch.setenv("COTERIE_TIMEOUT", str(TIMEOUT))
    shop.write("tasks.task(abs)")
    shop.start("--url", f"coterie://{address}", *options)
    tasks = Tasks("shop")
    task = tasks.task(abs)
    with tasks.client:
        for number in (1, 2):
            with coterie.Member("a", listen=address, data_dir=shop.directory / f"data-{number}"):
                assert task.enqueue(-number).result(timeout=TIMEOUT) == number
    assert "restored or replaced" in shop.read("log")


@pytest.mark.requires(package="django")
@pytest.mark.skipif(sys.version_info < (3, 12), reason="Django 6 needs Python 3.12")
def test_a_commit_releases_and_a_rollback_cancels_a_job_without_a_request(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    (tmp_path / "settings.py").write_text(SETTINGS + DATABASES)
    (tmp_path / "shop.py").write_text(ROLLBACKS)
    output_of("-c", "import shop; shop.count_down.call(2)")
    assert output_of("-m", "coterie", "worker", "settings", "--burst", "--concurrency=1") == "1\n"
    assert (tmp_path / "jobs/.gitignore").read_text() == "*\n"
    assert output_of("-m", "coterie", "jobs", "settings", "--status=waiting").count("count_down") == 0


@pytest.mark.requires(package="django")
@pytest.mark.skipif(sys.version_info < (3, 12), reason="Django 6 needs Python 3.12")
def test_django_refuses_a_relative_address_that_has_changed_its_meaning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "shop.py").write_text(SITE)
    (tmp_path / "other").mkdir()
    program = "import os, shop; os.chdir('other'); shop.remember.enqueue()"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert f"{tmp_path / 'other/jobs'}, where the workers of {tmp_path / 'jobs'}" in done.stderr
