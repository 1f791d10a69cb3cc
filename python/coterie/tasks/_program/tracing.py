"""The hooks behind ``tracing=True``. Their spans follow OpenTelemetry's semantic conventions for messaging."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import cast

from coterie.exceptions import ConfigError
from coterie.tasks._process.current import Run, current
from coterie.tasks._process.running import never_blocks, postponement
from coterie.tasks._store import JobStore

try:
    from opentelemetry import context, propagate, trace
except ImportError:
    raise ConfigError("tracing needs OpenTelemetry: pip install 'coterie[tracing]'") from None

# It follows the global provider, also one that is set later.
_tracer = trace.get_tracer("coterie.tasks")


def turn_on(store: JobStore) -> None:
    """Trace the enqueues and the tries of a store that has no hooks yet."""
    store.is_traced = True
    store.process_hooks = (_flushing,)
    store.job_hooks = (_processing,)


@contextlib.contextmanager
def sending(
    store: JobStore, task: str, headers: dict[str, str], batch: int | None
) -> Iterator[Callable[[Sequence[str]], None]]:
    """Surround an enqueue with its span, and put that into the headers. Provide a function that takes the jobs' ids."""
    attributes = _attributes("send", store, task)
    if batch is not None:
        attributes["messaging.batch.message_count"] = batch
    span = _tracer.start_span(f"send {store.name}", kind=trace.SpanKind.PRODUCER, attributes=attributes)

    def note_stored(ids: Sequence[str]) -> None:
        if batch is None and ids:
            span.set_attribute("messaging.message.id", store.public_id(ids[0]))

    with _ending(span), trace.use_span(span, record_exception=False, set_status_on_exception=False):
        propagate.inject(headers)
        yield note_stored


@never_blocks
def _processing() -> Iterator[None]:
    """Surround a try with its span, which is both a child of the enqueue's span and linked to it."""
    run = cast("Run", current.get())
    job = run.job()
    created = propagate.extract(job.headers)
    origin = trace.get_current_span(created).get_span_context()
    attributes = _attributes("process", run.store, job.task)
    attributes |= {"messaging.message.id": job.id, "messaging.coterie.try_number": job.try_number}
    links = [trace.Link(origin)] if origin.is_valid else []
    span = _tracer.start_span(
        f"process {run.store.name}", created, trace.SpanKind.CONSUMER, attributes, links
    )
    # The try's context variables end with it, so nothing is detached.
    context.attach(trace.set_span_in_context(span, created))
    try:
        with _ending(span):
            yield
    finally:
        if run.interruption is not None:  # the process is about to be killed
            _flush()


def _flushing() -> Iterator[None]:
    """Export the last spans of a job's process. A forked one runs no ``atexit`` handlers."""
    yield
    _flush()


def _flush() -> None:
    if flush := getattr(trace.get_tracer_provider(), "force_flush", None):
        flush()


@contextlib.contextmanager
def _ending(span: trace.Span) -> Iterator[None]:
    """End a span after the block, with the block's error. A postponement is none."""
    try:
        yield
    except BaseException as error:
        if postponement(error) is None:
            kind = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
            span.set_attribute("error.type", kind)
            span.record_exception(error)
            span.set_status(trace.StatusCode.ERROR, kind)
        raise
    finally:
        span.end()


def _attributes(operation: str, store: JobStore, task: str) -> dict[str, str | int]:
    return {
        "messaging.system.name": "coterie",
        "messaging.system": "coterie",  # the earlier name, by which many backends recognize such spans
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": store.name,
        "messaging.coterie.task": task,
    }
