"""The connections to a Redis server."""

from __future__ import annotations

import contextlib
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
from coterie._cluster.backends.server import PAUSE, SILENT, NoAnswer, Server
from coterie._cluster.backends.tls import refused_certificate, tls_files
from coterie.exceptions import AuthError, ConfigError, QuotaError, RequestError

#: The longest time for which a command blocks on the server, in seconds.
BLOCK_MAX = 1.0
# The minimum timeout for the handshake on a new connection, in seconds, even if the caller has less time left.
_HANDSHAKE_TIMEOUT = 0.5

# Errors that mean the server cannot serve requests for now, or is no longer the primary. Redis-py strips some
# of these codes from the message, and reports them through exception classes instead.
_TRY_LATER = re.compile(r"\b(BUSY|LOADING|TRYAGAIN|NOREPLICAS|CLUSTERDOWN|max number of clients)\b")
_NOT_PRIMARY = re.compile(r"\b(READONLY|UNBLOCKED|MASTERDOWN)\b")
# A missing right inside a script has no error code of its own. The first text is that of Redis 6 and 7.0.
_DENIED_IN_SCRIPT = re.compile("The user executing the script|ACL failure in script")

#: A command that fails on a replica, and does nothing on a primary, because the key never exists.
EMPTY_WRITE = ("DEL", "coterie:none")
# A command whose answer has the server's role. It needs no right since Redis 7, but takes longer than `EMPTY_WRITE`.
_HELLO = ("HELLO", 2)
_REPLICA = "it is a replica at present"


# This module validates addresses itself, because redis-py ignores an invalid path and accepts unsuitable options.
_FORM = "redis://user:password@host:6379/0"
_OPTIONS = re.compile("db|client_name|username|password|ssl_.*")


def _check_address(url: str) -> None:
    """Raise an exception if redis-py or this client would ignore a part of an address."""
    # Redis-py allows an address without a host.
    address = Address.of(re.sub("//(?=[/?]|$)", "//localhost", url, count=1), _FORM, 6379)
    if len(address.hosts) > 1:
        raise wrong_address(url, _FORM, "a client uses one server")
    if address.more.startswith("#"):
        raise wrong_address(url, _FORM, f"{address.more!r} has no meaning")
    options = dict(parse_qsl(address.more.removeprefix("?"), keep_blank_values=True))
    if not re.fullmatch(r"(/\d+)?", address.path) or (address.path and "db" in options):
        raise wrong_address(url, _FORM, f"{address.path!r} is not the number of a database")
    for name, value in options.items():
        if not value or not _OPTIONS.fullmatch(name) or ("ssl" in name and address.scheme == "redis"):
            raise wrong_address(url, _FORM, f"{address.scheme}:// does not support the option {name}={value}")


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
        _check_address(url)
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
            pool.connection_class(**where)  # it does not connect yet, but refuses unknown options
        except (TypeError, ValueError) as error:
            raise wrong_address(url, _FORM, str(error)) from None
        shown = f"{where.get('host', where.get('path', 'localhost'))}:{where.get('port', '')}".rstrip(":")
        super().__init__(shown, timeout, files)
        self._new: Callable[[], Any] = lambda: pool.connection_class(**where)
        # The idle connections. They belong to the process whose pid is `_process`.
        self._idle: list[Any] = []
        self._is_warned = False
        # The command that precedes each read, to find out whether the server is still the primary.
        self._role_check: tuple[object, ...] = EMPTY_WRITE

    def _greet(self, connection: Any) -> None:
        """Log in on a new connection, and check that the server can keep locks."""
        fork_safe.add(connection._sock)  # noqa: SLF001 - redis-py has no public way
        connection.on_connect()
        connection.send_command("INFO")
        try:
            reply = connection.read_response()
        except self._errors.NoPermissionError:
            self._warn("this user may not read INFO")
            return
        reply = reply.encode() if isinstance(reply, str) else reply
        about = dict(line.split(b":", 1) for line in reply.split(b"\r\n") if b":" in line)
        if about.get(b"cluster_enabled") == b"1":
            raise ConfigError(
                f"{self._shown} belongs to a Redis Cluster, where the keys of one transaction may be on several servers; use a server that is not in cluster mode"
            )
        if about.get(b"role") == b"slave":
            # Treat connecting to a replica as an outage: after a failover, this address may soon point to the primary.
            raise self._errors.ReadOnlyError(_REPLICA)
        policy = about.get(b"maxmemory_policy", b"").decode()
        if not policy:
            self._warn("it does not say whether it evicts keys")
        # Without a memory limit, the policy never applies.
        elif policy != "noeviction" and about.get(b"maxmemory") != b"0":
            raise ConfigError(
                f"{self._shown} deletes keys when its memory is full (maxmemory-policy {policy}), and with them locks that are held; set maxmemory-policy noeviction, or use another server than the cache"
            )

    def _warn(self, why: str) -> None:
        if not self._is_warned:
            self._is_warned = True
            message = "%s: %s. If its maxmemory-policy is not noeviction, it may delete locks that are held"
            self._log().warning(message, self._shown, why)

    def _connection(self, limit: float) -> Any:
        """Return a connection that no other thread uses."""
        if os.getpid() != self._process:
            # A forked child must not talk on its parent's connections.
            self._process = os.getpid()
            self._idle = []
        while self._idle:
            connection = self._idle.pop()
            if _is_usable(connection):
                return connection
            connection.disconnect()
        connection = self._new()
        connection.socket_connect_timeout = limit
        connection.socket_timeout = max(limit, _HANDSHAKE_TIMEOUT)
        try:
            connection.connect()
        except BaseException:
            connection.disconnect()
            raise
        return connection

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
        if reads:
            self._send_to_primary(connection, until, command)
        else:
            connection.send_packed_command([_packed(command)])
        return self._receive(connection, until)

    def _send_to_primary(self, connection: Any, until: float, command: tuple[object, ...]) -> None:
        """Send a command behind a check of the server's role, in one round trip. Raise if the server is a replica.

        The check comes first: a server that was the primary after the read began has every earlier write.
        """
        check = self._role_check
        connection.send_packed_command([_packed(check) + _packed(command)])
        try:
            reply = self._receive(connection, until)
        except self._errors.ResponseError as error:
            if check == _HELLO or not isinstance(error, self._errors.NoPermissionError):
                connection.disconnect()  # the command's answer is still unread
                raise
            # This user may not write. Discard the unchecked answer, and ask again.
            with contextlib.suppress(self._errors.ResponseError):
                self._receive(connection, until)
            self._role_check = _HELLO
            self._send_to_primary(connection, until, command)
        else:
            if check == _HELLO and reply[reply.index(b"role") + 1] != b"master":
                raise self._errors.ReadOnlyError(_REPLICA)

    def _receive(self, connection: Any, until: float) -> Any:
        if not connection.can_read(max(0.01, until - now())):
            raise self._errors.TimeoutError(SILENT)
        return connection.read_response()

    def _translated(self, error: Exception, connection: Any) -> Exception:
        """Return Coterie's exception for a redis-py error, and keep or drop the connection on which it occurred."""
        errors = self._errors
        message = str(error)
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
        return (QuotaError if isinstance(error, errors.OutOfMemoryError) else RequestError)(shown)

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

    def run(self, script: str, limit: float, keys: Sequence[bytes], arguments: Sequence[object]) -> Any:
        """Run a script that may change `keys`."""
        return self._evaluate(script, limit, (len(keys), *keys, *arguments), reads=False)

    def read(self, script: str, limit: float, arguments: Sequence[object]) -> Any:
        """Run a script that only reads, on the primary."""
        # Declare no keys, because Redis requires the right to write each key that a script declares.
        return self._evaluate(script, limit, (0, *arguments), reads=True)

    def _evaluate(self, script: str, limit: float, parameters: Sequence[object], *, reads: bool) -> Any:
        try:
            return self._execute(limit, "EVALSHA", _digest(script), *parameters, reads=reads)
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
def _digest(script: str) -> str:
    return sha1(script.encode()).hexdigest()  # noqa: S324 - the name that Redis gives the script
