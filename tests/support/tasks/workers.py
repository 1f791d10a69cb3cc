"""Runs `coterie worker` on a module that a test writes."""

import contextlib
import os
import shutil
import subprocess
import sys
import textwrap

import pytest

import coterie
from coterie.tasks import Tasks
from support.consoles import OWN_GROUP
from support.tasks import shop_notes
from support.waiting import TIMEOUT

HEAD = """
import asyncio, atexit, os, pathlib, socket, sys, time
from coterie.tasks import Tasks, current_job
from shop_notes import note, wait_for

tasks = Tasks("shop", retry_delays=[0])
"""


class Shop:
    """A member, and a directory with the module `shop` for its workers."""

    def __init__(self, member, directory, stack):
        self.member = member
        self.directory = directory
        self.tasks = Tasks("shop", member)
        self._stack = stack
        shutil.copy(shop_notes.__file__, directory)

    def write(self, source, name="shop.py"):
        """Write a module that consists of `HEAD` and a few more lines."""
        self.write_module(HEAD + textwrap.dedent(source), name)

    def write_module(self, source, name="shop.py"):
        (self.directory / name).write_text(source)

    def enqueue(self, task, *args, **kwargs):
        return Tasks("shop", self.member).task(name=task)(lambda *_, **__: None).enqueue(*args, **kwargs)

    def start(self, *options, module="shop", launcher=()):
        command = [*launcher, sys.executable, "-B", "-m", "coterie", "worker", module]
        has_concurrency = any(option.startswith("--concurrency") for option in options)
        return self.launch(*command, *options, *([] if has_concurrency else ["--concurrency=1"]))

    def launch(self, *command):
        environment = os.environ | {"COTERIE_URL": self.member.url}
        with (self.directory / "log").open("a") as log:
            process = subprocess.Popen(command, cwd=self.directory, env=environment, stderr=log, **OWN_GROUP)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def burst(self, *options):
        assert self.start("--burst", *options).wait(TIMEOUT) == 0, self.read("log")

    def read(self, name="notes"):
        path = self.directory / name
        return path.read_text() if path.exists() else ""


@pytest.fixture(name="shop")
def shop_fixture(tmp_path):
    with contextlib.ExitStack() as stack:
        member = stack.enter_context(coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "data"))
        yield Shop(member, tmp_path, stack)
