"""Delivers a final outcome to all nodes, even if some of them raise."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from coterie.exceptions import UnavailableError, UndeliveredDecisionError
from coterie.textbook._group import is_stopped

#: A node, and the call that tells it the outcome.
Delivery = tuple[object, Callable[[], object]]


def deliver(deliveries: Iterable[Delivery], outcome: str, value: object) -> None:
    """Make each call. If some raise, raise an error that has the decided `value` and can repeat these calls."""
    pending: list[Delivery] = []

    def send(calls: Iterable[Delivery], *, is_repeated: bool) -> None:
        failed: list[Delivery] = []
        errors: list[Exception] = []
        for node, call in calls:
            try:
                if is_repeated and is_stopped(node):
                    raise UnavailableError(f"{node!r} is stopped")  # noqa: TRY301 - it counts like any other failure
                call()
            except Exception as error:  # noqa: BLE001 - the other nodes must still learn the outcome
                failed.append((node, call))
                errors.append(error)
        pending[:] = failed
        if failed:
            raise UndeliveredDecisionError(
                f"{outcome}, but telling {failed[0][0]!r} raised {errors[0]!r}: "
                "call resend() of this error instead of repeating the request",
                participants=[node for node, _ in failed],
                resend=lambda: send(pending, is_repeated=True),
                value=value,
            ) from errors[0]

    send(deliveries, is_repeated=False)
