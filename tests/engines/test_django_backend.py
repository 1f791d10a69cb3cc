"""The backend for `django.tasks`. Its cases run in a process of their own, because they configure Django."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("django.tasks", reason="it needs Django 6")


@pytest.mark.ci
def test_the_backend_follows_the_reference_of_django() -> None:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        "-p",
        "no:cacheprovider",
        "backend_cases.py",
    ]
    done = subprocess.run(
        command, cwd=Path(__file__).parent / "django_backend", capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
