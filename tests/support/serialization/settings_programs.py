"""Builds programs that change their settings, and then run a job or a joblib call."""

import textwrap

from support.programs import run_python

IMPORTS = """
import argparse, collections, configparser, dataclasses, decimal, enum, functools, logging, os, pathlib, random, re
import sqlite3, sys, threading, time, uuid, warnings
"""
# Each defines `run`, which returns the result of `look()` in a worker that has called `begin()`.
RUNNERS = {
    "jobs": """
import coterie
from coterie.tasks import Tasks
tasks = Tasks("shop", coterie.connect("memory:"), tries=1)
tasks.around_process(begin)
task = tasks.task(look)
def run(**options):
    job = task.enqueue()
    tasks.work(concurrency=1, burst=True, **options)
    return job.result(timeout=0)
""",
    "joblib": """
import joblib, coterie.joblib
coterie.joblib.register()
def run(**options):
    with joblib.parallel_config("coterie", n_jobs=2, initializer=begin, **options):
        return joblib.Parallel()([joblib.delayed(look)()])[0]
""",
}


def run_program(directory, runner, definitions, main, **modules):
    """Run a script, and return its standard output and its standard error."""
    for name, source in modules.items():
        (directory / f"{name}.py").write_text(IMPORTS + source)
    guarded = textwrap.indent(textwrap.dedent(main), "    ")
    source = f"{IMPORTS}\ndef begin(): pass\n{definitions}\n{RUNNERS[runner]}\nif __name__ == '__main__':\n{guarded}"
    prefix = "import sys; sys.path.append('site-packages')"
    (directory / "program.py").write_text(prefix + source)
    done = run_python("program.py", cwd=directory)
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


def install(directory, path, source):
    file = directory / "site-packages" / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(source)
