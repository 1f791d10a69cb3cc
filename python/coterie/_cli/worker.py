"""`coterie worker` runs the tasks of some modules."""

from __future__ import annotations

import argparse
import contextlib
import logging
import sys
from collections.abc import Iterator

from coterie._base.sizes import parse_bytes
from coterie._base.system import signals
from coterie._cli._queues import Loaders, load_queues
from coterie._cli._shared import (
    DEFAULT_URL,
    TRUST_OPTIONS,
    Parser,
    log_to_stderr,
    positive,
    require_store,
    whole_number,
)
from coterie._cli.keys import client_options
from coterie._cluster.client.connections import connection_of, origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.connect.directories import LocalDirectory
from coterie._cluster.connect.environment import variable
from coterie._cluster.connect.following import connect_following, shared_client
from coterie.exceptions import ConfigError
from coterie.tasks._store import worker_client

_HELP = """
Runs the jobs of coterie.tasks.Tasks objects, and of a backend of django.tasks, in worker processes.

Each Tasks object and each of Django's queues has its own processes, so --concurrency and --processes count for each.
--url and the other options of the client are for the queues that have no address of their own.

After SIGTERM or Ctrl-C, the worker takes no more jobs, and exits with status 0 when the running ones have
ended. A second signal kills them, and returns them to the queue without using up a try, but jobs with
only one try fail. The same signal within a second counts only once. With --shutdown-timeout, the
worker kills them by itself after that time.
"""
# The options that `add_client` adds.
_CLIENT_OPTIONS = "url", "cluster", "timeout", *TRUST_OPTIONS


def declare_worker(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_HELP)
    add_module(command, is_required=True)
    command.add_argument(
        "--concurrency", type=whole_number, help="jobs at a time in each queue (default: one per CPU)"
    )
    command.add_argument(
        "--processes",
        type=whole_number,
        help="share this many processes among the jobs (default: one for each job)",
    )
    command.add_argument("--time-limit", type=positive, help="seconds for a job whose task sets no limit")
    command.add_argument("--max-jobs", type=whole_number, help="replace a process after this many jobs")
    command.add_argument(
        "--max-memory",
        type=_memory,
        metavar="SIZE",
        help="replace a process that uses more than this after a job, such as 2GiB",
    )
    command.add_argument(
        "--shutdown-timeout",
        type=_seconds_or_zero,
        metavar="SECONDS",
        help="after SIGTERM or Ctrl-C, return the jobs that are still running this much later to the queue",
    )
    command.add_argument(
        "--only", action="append", metavar="TASK", help="run only this task; may be repeated"
    )
    command.add_argument(
        "--exclude", action="append", metavar="TASK", help="do not run this task; may be repeated"
    )
    command.add_argument("--burst", action="store_true", help="exit as soon as no job of any queue can start")
    command.add_argument(
        "--fork", action="store_true", help="fork processes instead of importing MODULE in each"
    )
    command.add_argument(
        "--metrics", metavar="HOST:PORT", help="serve /metrics for Prometheus, /health, /livez and /readyz"
    )
    command.add_client(has_json=False)


def _memory(text: str) -> int:
    with contextlib.suppress(ValueError, OverflowError):
        if (size := parse_bytes(text)) > 0:
            return size
    raise argparse.ArgumentTypeError(f"{text!r} is not an amount of memory; write it like 512MiB or 2GB")


def _seconds_or_zero(text: str) -> float:
    return 0.0 if text == "0" else positive(text)


def run_worker(args: argparse.Namespace) -> None:
    """Run jobs until a signal arrives."""
    # `jobs` and `workers` use this module without these.
    from coterie.tasks._process import logs
    from coterie.tasks._worker import worker
    from coterie.tasks._worker.planning import plan_for
    from coterie.tasks._worker.selection import select_tasks

    with open_stores(args, runs_jobs=True) as found:
        stores = found
        if (tasks := select_tasks(found, args.only, args.exclude)) is not None:
            stores = {
                it: loader for it, loader in found.items() if it.imports_tasks or tasks & it.tasks.keys()
            }
        _check_portable(stores)
        logs.set_up(log_to_stderr)  # after the import, so that the module's own configuration wins
        for store in stores:
            worker.log_store(store)
        if any(context_of(store.client).capabilities.is_in_memory for store in stores):
            logging.getLogger("coterie.tasks").warning(
                "no other process can enqueue jobs in a memory: store; give both the same address, such as local:DIRECTORY"
            )
        plans = {store: plan_for(store, loader, fork=args.fork) for store, loader in stores.items()}
        options = worker.Options(
            args.concurrency,
            args.time_limit,
            args.max_jobs,
            args.burst,
            args.processes,
            args.metrics,
            args.max_memory,
            args.shutdown_timeout,
            tasks,
        )
        with signals.stopped_by_signals():
            worker.run_worker(plans, options)


def _check_portable(stores: Loaders) -> None:
    """Refuse a store that the jobs of the other queues could not reach."""
    if len(stores) == 1 or all(store.imports_tasks for store in stores):
        return
    for store in stores:
        if origin_of(connection_of(store.client)) is None:
            raise ConfigError(
                f"the client of {store!r} cannot leave its process, so the worker cannot serve other queues: "
                "give it an address such as local:DIRECTORY, or choose one queue with MODULE:NAME"
            )


def add_module(command: Parser, *, is_required: bool = False) -> None:
    """Add the arguments that choose the queues."""
    command.add_argument(
        "modules",
        metavar="MODULE",
        nargs="+" if is_required else "*",
        help="a module with Tasks objects, or Django's settings module, in this directory or on Python's path; "
        "MODULE:NAME chooses an object, or an alias in TASKS",
    )
    command.add_argument(
        "--queue",
        action="append",
        default=[],
        metavar="NAME",
        help="with Django's settings, a queue of the backend; may be repeated (default: all of its QUEUES)"
        + ("" if is_required else ". Without MODULE, the name of any queue"),
    )


@contextlib.contextmanager
def open_stores(args: argparse.Namespace, *, runs_jobs: bool = False) -> Iterator[Loaders]:
    """Provide the stores that a command names, each with a function that imports it."""
    if not (args.modules or args.queue):
        args.commands[args.command].error("give MODULE, or the name of a queue with --queue")
    # The module may have an address of its own. Then nothing must dial the default one.
    is_lazy = args.url == DEFAULT_URL
    # A worker's caches connect first, so that a new store gets their bound on its history.
    is_deferred = runs_jobs and LocalDirectory.of(args.url) is not None
    client = connect_following(args.url, is_lazy=is_lazy or is_deferred, **client_options(args))
    with contextlib.ExitStack() as stack:
        if not (is_lazy or is_deferred):
            stack.enter_context(client)
        worker_client[:] = [client]  # set before the import, because the module may use the client
        stores = load_queues(args.modules, args.queue)
        if runs_jobs:
            _host_local_caches()
        if is_deferred:
            connection_of(client).opened()
            stack.enter_context(client)
        default = args.commands[args.command].get_default
        for store in () if runs_jobs else stores:
            require_store(store.url or "")
        if any(store.client is client for store in stores):
            stack.callback(client.close)
        elif any(getattr(args, name) != default(name) for name in _CLIENT_OPTIONS):
            raise ConfigError(
                f"{next(iter(stores))!r} has its own client: remove it there, or give no options for one here"
            )
        yield stores


def _host_local_caches() -> None:
    """Connect to the ``local:`` directories of Django's caches, because a job's process cannot run their members."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is not None and settings.configured:
        for cache in settings.CACHES.values():
            default = variable("URL") if cache.get("BACKEND") == "coterie.django.Cache" else None
            if LocalDirectory.of(location := cache.get("LOCATION") or default or ""):
                from coterie.django._cache import history_bytes_for

                shared_client(location, history_bytes=history_bytes_for(cache))
