"""The connections to a Redis server."""

from __future__ import annotations

import functools
import os
import re
import time
from collections.abc import Callable, Sequence
from hashlib import sha1
from typing import Any
from urllib.parse import parse_qsl

from coterie._base import fork_safe
from coterie._base.address import Address, wrong_address
from coterie._base.system.clocks import now
from coterie._base.system.sockets import is_readable
from coterie._cluster.backends.redis.settings import RISKS, check_settings, parse_info
from coterie._cluster.backends.server import LARGE, PAUSE, SILENT, NoAnswer, Server
from coterie._cluster.backends.tls import refused_certificate, tls_files
from coterie.exceptions import AuthError, ConfigError, QuotaError, RequestError

#: The longest time for which a command blocks on the server, in seconds.
BLOCK_MAX = 1.0
# The minimum timeout for the handshake on a new connection, in seconds, even if the caller has less time left.
_HANDSHAKE_TIMEOUT = 0.5
# Seconds after which the settings are read again, because `CONFIG SET` changes them without ending connections.
_INSPECT_EVERY = 1.0

# Errors that mean the server cannot serve requests for now, or is no longer the primary. Redis-py strips some
# of these codes from the message, and reports them through exception classes instead.
_TRY_LATER = re.compile(r"\b(BUSY|LOADING|TRYAGAIN|NOREPLICAS|CLUSTERDOWN|max number of clients)\b")
_NOT_PRIMARY = re.compile(r"\b(READONLY|UNBLOCKED|MASTERDOWN)\b")
# A missing right inside a script has no error code of its own. The first text is that of Redis 6 and 7.0.
_DENIED_IN_SCRIPT = re.compile("The user executing the script|ACL failure in script")
# Redis 6 wraps the error of a command in a script, so redis-py does not recognize it.
_FULL = "OOM command not allowed"

# `HELLO 2`, whose answer has the server's role. It works while writes are refused, and needs no right since Redis 7.
_HELLO = b"*2\r\n$5\r\nHELLO\r\n$1\r\n2\r\n"
_REPLICA = "it is a replica at present"


# This module validates addresses itself, because redis-py ignores an invalid path and accepts unsuitable options.
_FORM = "redis://user:password@host:6379/0"
_OPTIONS = re.compile("accept|db|client_name|username|password|ssl_.*")


def _check_address(url: str) -> set[str]:
    """Return the risks that an address accepts. Raise if redis-py or this client would ignore a part of it."""
    # Redis-py allows an address without a host.
    address = Address.of(re.sub("//(?=[/?]|$)", "//localhost", url, count=1), _FORM, 6379)
    if len(address.hosts) > 1:
        raise wrong_address(url, _FORM, "a client uses one server")
    if address.more.startswith("#"):
        raise wrong_address(url, _FORM, f"{address.more!r} has no meaning")
    options = parse_qsl(address.more.removeprefix("?"), keep_blank_values=True)
    if not re.fullmatch(r"(/\d+)?", address.path) or (address.path and "db" in dict(options)):
        raise wrong_address(url, _FORM, f"{address.path!r} is not the number of a database")
    for name, value in options:
        if not value or not _OPTIONS.fullmatch(name) or ("ssl" in name and address.scheme == "redis"):
            raise wrong_address(url, _FORM, f"{address.scheme}:// does not support the option {name}={value}")
    accepted = {risk for name, value in options if name == "accept" for risk in value.split(",")}
    if not accepted.issubset(RISKS):
        raise wrong_address(url, _FORM, f"accept= takes {' or '.join(RISKS)}, or both with a comma")
    return accepted


class RedisServer(Server):
    """The connections to a server, by redis-py."""

    product = "Redis"
    survives_fork = True

    def __init__(self, url: str, timeout: float, tls: object) -> None:
        try:
            import redis  # an optional dependency
            from redis.backoff import NoBackoff
            from redis.retry import Retry
        except ImportError:
            raise ConfigError("the Redis backend needs redis-py: pip install redis") from None
        self._accepted = _check_address(url)
        self._has_options = "?" in url
        self._errors = redis.exceptions
        files = tls_files(tls)
        # Disable redis-py's retries, because only `ask` knows whether a request is safe to repeat.
        settings: dict[str, Any] = {
            "protocol": 2,
            "retry": Retry(NoBackoff(), 0),
            "redis_connect_func": self._greet,
            **dict(zip(("ssl_certfile", "ssl_keyfile", "ssl_ca_certs"), files, strict=False)),
        }
        try:
            self._server: Any = redis.Redis.from_url(url, **settings)
            pool = self._server.connection_pool
            where = pool.connection_kwargs
            where.pop("accept", None)
            pool.connection_class(**where)  # it does not connect yet, but refuses unknown options
        except (TypeError, ValueError) as error:
            raise wrong_address(url, _FORM, str(error)) from None
        shown = f"{where.get('host', where.get('path', 'localhost'))}:{where.get('port', '')}".rstrip(":")
        super().__init__(shown, timeout, files)
        self._new: Callable[[], Any] = lambda: pool.connection_class(**where)
        # The idle connections. They belong to the process whose pid is `_process`.
        self._idle: list[Any] = []
        #: The server's `maxmemory` in bytes: 0 if it has none or does not say, and None before the first connection.
        self.memory_limit: int | None = None
        self._inspect_at = 0.0

    def _greet(self, connection: Any) -> None:
        """Log in on a new connection, and check the server, which may have restarted with other settings."""
        fork_safe.add(connection._sock)  # noqa: SLF001 - redis-py has no public way
        connection.on_connect()
        self._inspect(connection)

    def _inspect(self, connection: Any) -> None:
        """Check that the server can keep locks and keys, and note its memory limit."""
        connection.send_command("INFO")
        try:
            info = parse_info(connection.read_response())
        except self._errors.ResponseError as error:
            if not isinstance(error, self._errors.NoPermissionError) and "unknown command" not in str(error):
                raise
            info = {}
        if info.get("role") == "slave":
            # Treat connecting to a replica as an outage: after a failover, this address may soon point to the primary.
            raise self._errors.ReadOnlyError(_REPLICA)
        if info.get("loading") == "1":
            # While a server reads its append-only file, it reports that it has none.
            raise self._errors.BusyLoadingError("it is loading its data")
        check_settings(self._shown, info, self._accepted, has_options=self._has_options)
        self.memory_limit = int(info.get("maxmemory", 0))
        self._inspect_at = now() + _INSPECT_EVERY

    def _connection(self, limit: float) -> Any:
        """Return a connection that no other thread uses."""
        if os.getpid() != self._process:
            # A forked child must not talk on its parent's connections.
            self._process = os.getpid()
            self._idle = []
        connection = self._idle_connection()
        if connection is not None and now() < self._inspect_at:
            return connection
        try:
            if connection is None:
                connection = self._new()
                connection.socket_connect_timeout = limit
                connection.socket_timeout = max(limit, _HANDSHAKE_TIMEOUT)
                connection.connect()
            else:
                connection._sock.settimeout(limit)  # noqa: SLF001 - redis-py has no timeout for one command
                self._inspect(connection)
        except BaseException:
            if connection is not None:
                connection.disconnect()
            raise
        return connection

    def _idle_connection(self) -> Any:
        """Return an idle connection that is still open; None if there is none."""
        while self._idle:
            connection = self._idle.pop()
            if _is_usable(connection):
                return connection
            connection.disconnect()
        return None

    def _execute(self, limit: float, *command: object, reads: bool = False) -> Any:
        """Send a command, and return its answer, which may take `limit` seconds to begin.

        A replica refuses writes by itself. If the command only `reads`, this method refuses a replica's answer.
        """
        connection: Any = None
        try:
            connection = self._connection(limit)
            answer = self._exchange(connection, limit, command, reads=reads)
        except self._errors.NoScriptError:
            # The connection is still usable. `_evaluate` sends the script's text next.
            self._idle.append(connection)
            raise
        except self._errors.RedisError as error:
            raise self._translated(error, connection) from error
        except BaseException as error:
            # Drop the connection, or the next command could mistake a late answer for its own.
            self._drop(connection)
            if isinstance(error, OSError):
                raise NoAnswer(error, sent=connection is not None) from error
            raise
        self._idle.append(connection)
        return answer

    def _exchange(self, connection: Any, limit: float, command: tuple[object, ...], *, reads: bool) -> Any:
        until = now() + limit
        connection._sock.settimeout(limit)  # noqa: SLF001 - redis-py has no timeout for one command
        packed = _packed(command)
        # Ask for the role first: a server that was the primary after the read began has every earlier write.
        connection.send_packed_command([_HELLO + packed if reads else packed])
        # Sending a large command may have taken much of the time.
        if len(packed) > LARGE and not connection.can_read(max(0.01, until - now())):
            raise self._errors.TimeoutError
        if reads:
            self._check_role(connection)
        return connection.read_response()

    def _check_role(self, connection: Any) -> None:
        """Read the answer to ``HELLO``, and raise an exception if the server is a replica."""
        try:
            reply = connection.read_response()
        except self._errors.ResponseError:
            connection.disconnect()  # the next command's answer is still unread
            raise
        if reply[reply.index(b"role") + 1] != b"master":
            raise self._errors.ReadOnlyError(_REPLICA)

    def _translated(self, error: Exception, connection: Any) -> Exception:
        """Return Coterie's exception for a redis-py error, and keep or drop the connection on which it occurred."""
        errors = self._errors
        message = SILENT if connection and isinstance(error, errors.TimeoutError) else str(error)
        is_elsewhere = isinstance(error, errors.ReadOnlyError) or _NOT_PRIMARY.search(message)
        # The connection is still usable after the server refuses a command. But drop it if the server is no
        # longer the primary, because a new connection may reach the new primary.
        if isinstance(error, errors.ResponseError) and connection and not is_elsewhere:
            self._idle.append(connection)
        else:
            self._drop(connection)
        shown = f"{self._shown}: {message}"
        denials = errors.AuthenticationError, errors.AuthorizationError, errors.NoPermissionError
        if isinstance(error, denials) or _DENIED_IN_SCRIPT.search(message):
            return AuthError(shown)
        if refused_certificate(error):
            return self.refused(message)
        is_later = isinstance(error, (errors.BusyLoadingError, errors.TryAgainError, errors.ClusterDownError))
        if is_elsewhere or is_later or _TRY_LATER.search(message):
            # The server has refused the command, so it had no effect.
            return NoAnswer(message, sent=False)
        if isinstance(error, (errors.ConnectionError, errors.TimeoutError)):
            return NoAnswer(message, sent=connection is not None)
        if isinstance(error, errors.OutOfMemoryError) or _FULL in message:
            return QuotaError(f"{self._shown} is full; delete keys, or raise its maxmemory: {message}")
        return RequestError(shown)

    def _drop(self, connection: Any) -> None:
        """Close a failed connection, and also all idle connections, because they may have failed too."""
        idle = self._idle
        self._idle = []
        for each in (connection, *idle):
            if each is not None:
                each.disconnect()

    def wait_for(self, seconds: float, *command: object, reads: bool = False) -> Any:
        """Return the answer to a command that waits on the server for `seconds`; None if none comes."""
        try:
            return self._execute(seconds + _HANDSHAKE_TIMEOUT, *command, reads=reads)
        except NoAnswer as error:
            self._failed(error)
            time.sleep(min(seconds, PAUSE))
            return None

    def read(self, script: str, limit: float, arguments: Sequence[object]) -> Any:
        """Run a script that only reads, on the primary."""
        # Declare no keys, because Redis requires the right to write each key that a script declares.
        return self._evaluate(script, limit, (0, *arguments), reads=True)

    def _evaluate(self, script: str, limit: float, parameters: Sequence[object], *, reads: bool) -> Any:
        try:
            return self._execute(limit, b"EVALSHA", _digest(script), *parameters, reads=reads)
        except self._errors.NoScriptError:
            # The server forgets its scripts when it restarts. `EVAL` runs the script and also caches it again.
            return self._execute(limit, "EVAL", script, *parameters, reads=reads)

    def close(self) -> None:
        super().close()
        self._drop(None)


def _is_usable(connection: Any) -> bool:
    """Return whether an idle connection is open. It is readable only if the server has closed it."""
    if (socket := connection._sock) is None:  # noqa: SLF001 - `can_read` needs three system calls for this
        return False
    return not is_readable(socket)


def _packed(command: Sequence[object]) -> bytes:
    """Return a command of bytes, strings and numbers in Redis's protocol. This is faster than redis-py's encoder."""
    parts = [part if isinstance(part, bytes) else str(part).encode() for part in command]
    return b"*%d\r\n" % len(parts) + b"".join([b"$%d\r\n%s\r\n" % (len(part), part) for part in parts])


@functools.cache
def _digest(script: str) -> bytes:
    return sha1(script.encode()).hexdigest().encode()  # noqa: S324 - the name that Redis gives the script
