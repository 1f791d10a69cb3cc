"""Questions to whichever member listens at an address."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Literal, TypeVar

from coterie._base.address import split_host_port
from coterie._cluster.client.values import MemberInfo, members_of
from coterie._cluster.member import reports
from coterie._cluster.member.dialer import Dialer
from coterie._coterie import ClientCore
from coterie.exceptions import CoterieError

_T = TypeVar("_T")

# Seconds within which a running member answers a direct request.
_ANSWER_TIMEOUT = 2.0
# Seconds to wait for a TCP connection, and then for its end. A member itself ends a silent one after five seconds.
_PORT_TIMEOUT = 1.0


class Prober:
    """Asks single members. Each question returns None if no member answers, or if the prober is closed."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer._replace(timeout=_ANSWER_TIMEOUT)
        self._cores: list[ClientCore] = []
        self._is_closed = False
        self._lock = threading.Lock()

    def id_at(self, address: str) -> int | None:
        """Return the id of the member at an address."""
        return self._ask(address, lambda core: int(core.member_status(_ANSWER_TIMEOUT)[1]))

    def members_at(self, address: str) -> list[MemberInfo] | None:
        """Return the members that the member at an address lists."""
        return self._ask(address, lambda core: members_of(core.members(_ANSWER_TIMEOUT)))

    def view_at(self, address: str) -> reports.MemberView | None:
        """Return the view of the member at an address."""
        return self._ask(address, lambda core: reports.view_of(core, _ANSWER_TIMEOUT))

    def close(self) -> None:
        """Interrupt the questions that are in progress."""
        with self._lock:
            self._is_closed = True
            for core in self._cores:
                core.close()

    def _ask(self, address: str, question: Callable[[ClientCore], _T]) -> _T | None:
        # A refusal counts as no answer, too. After an `AuthError`, for example, another cluster uses the address.
        with contextlib.suppress(CoterieError), contextlib.ExitStack() as stack:
            with self._lock:
                if self._is_closed:
                    return None
                core = stack.enter_context(contextlib.closing(self._dialer.open_member(address)))
                self._cores.append(core)
            stack.callback(self._forget, core)
            return question(core)
        return None

    def _forget(self, core: ClientCore) -> None:
        with self._lock:
            self._cores.remove(core)


def port_state(address: str) -> Literal["open", "closed", "unreachable"]:
    """Return whether something accepts a connection at an address, and keeps it.

    The kernel does so for a paused process. A proxy without a backend closes the connection, which counts as closed.
    """
    try:
        connection = socket.create_connection(split_host_port(address), _PORT_TIMEOUT)
    except ConnectionError:
        return "closed"
    except (OSError, ValueError):
        return "unreachable"
    with connection, contextlib.suppress(ConnectionError):
        try:
            connection.recv(1)
        except TimeoutError:
            return "open"
    return "closed"
