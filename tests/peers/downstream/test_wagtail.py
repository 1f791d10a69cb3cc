"""Wagtail enqueues the jobs for its search index from `post_save`, inside the transaction of the request."""

import subprocess
import sys
from pathlib import Path

import pytest

import coterie
from support.programs import output_of

pytest.importorskip("wagtail")

PROGRAM = Path(__file__).with_name("programs") / "publish_pages.py"
SETTINGS = """
from .base import DATABASES

DATABASES["default"]["ATOMIC_REQUESTS"] = True
DATABASES["default"]["OPTIONS"] = {"timeout": 60, "transaction_mode": "IMMEDIATE"}
TASKS = {"default": {"BACKEND": "coterie.tasks.DjangoBackend"}}
"""


@pytest.mark.timeout(900)
def test_each_new_page_of_an_unchanged_site_can_be_found(tmp_path, monkeypatch):
    output_of("-c", "from wagtail.bin.wagtail import main; main()", "start", "teashop", ".")
    Path("teashop/settings/local.py").write_text(SETTINGS)
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data") as member:
        monkeypatch.setenv("COTERIE_URL", member.url)
        output_of("manage.py", "migrate", timeout=600)
        # Wagtail looks for a page's entry and then inserts it, so two jobs for one page must not run at once.
        command = [sys.executable, "-m", "coterie", "worker", "teashop.settings.dev", "--concurrency", "1"]
        with subprocess.Popen(command) as worker:
            try:
                output = output_of("manage.py", "shell", "--command", PROGRAM.read_text(), timeout=240)
            finally:
                worker.terminate()
        assert output.splitlines()[-1] == "16 found, []"
        assert member.kv.count("coterie/queue/django.default.default/result/") >= 16
