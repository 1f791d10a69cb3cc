"""The routes of a proxy: their requests, their balancers, and their health checks."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
import re
import socket
from collections.abc import Container, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Literal, NamedTuple, TypeAlias

from coterie._base.address import safe_repr, split_origin
from coterie._base.exports import public
from coterie._base.system import refuse_on_windows
from coterie._base.types import overrides
from coterie.balance._attempts import FAILURES
from coterie.balance._balancer import Balancer, follow, layers, resume, service_of
from coterie.balance._policies import Hashed, LeastConnections
from coterie.exceptions import ConfigError
from coterie.ring import Maglev

_log = logging.getLogger("coterie.proxy")

_ROUTE = re.compile(
    r"((?:\*\.)?[\w-]+(?:\.[\w-]+)*|\[[0-9a-f:.]+\])?((?:/(?!\.\.?(?:/|$))[^/?#%*]+)*/?)", re.IGNORECASE
)
# The default of `check_successes`.
_SUCCESSES = 2


@public("coterie.balance")
@dataclasses.dataclass(frozen=True, slots=True)
class Route:
    """The backends of a route of a :class:`Proxy`, with a health check and backup servers of their own.

    Parameters
    ----------
    backends : Balancer, or iterable of str
        The same as the proxy's `balancer` argument.
    check, check_host, check_status, check_failures, check_successes : optional
        The same as the proxy's arguments of these names, whose values are the defaults. ``check=False`` turns the check
        off.
    backups : Balancer, or iterable of str, optional
        The same as the proxy's `backups` argument, which applies only to requests that match no route.

    Examples
    --------
    >>> from coterie.balance import Proxy, Route
    >>> routes = {"/reports": Route(["127.0.0.1:8002"], check="/ping", check_failures=10)}
    >>> with Proxy("127.0.0.1:0", ["127.0.0.1:8001"], routes=routes) as proxy:
    ...     proxy.routes["/reports"].backends
    ['127.0.0.1:8002']
    """

    backends: Balancer[str] | Iterable[str]
    _: dataclasses.KW_ONLY
    check: str | Literal[False] | None = None
    check_host: str | None = None
    check_status: int | None = None
    check_failures: int | None = None
    check_successes: int | None = None
    backups: Balancer[str] | Iterable[str] | None = None

    def __post_init__(self) -> None:
        if self.check is not False:
            check_text("check", self.check, r"/[!-~]*", "a path that begins with /")
        check_text("check_host", self.check_host, r"[!-~]+", "a host, such as example.com")
        status = self.check_status
        if status is not None and not (isinstance(status, int) and 200 <= status < 600):
            raise ConfigError(f"check_status: {status!r} must be a status from 200 to 599")
        check_count("check_failures", self.check_failures)
        check_count("check_successes", self.check_successes)


def _restore_route(route: Route, state: list[Any]) -> None:
    # A pickle of 0.7.0 or earlier lacks the last field.
    for field, value in itertools.zip_longest(dataclasses.fields(route), state):
        object.__setattr__(route, field.name, value)


# Early releases of Python 3.11 replace a `__setstate__` that the body of such a dataclass defines.
setattr(Route, "__setstate__", _restore_route)  # noqa: B010 - type checkers do not know this method

Ip: TypeAlias = IPv4Address | IPv6Address
Backends: TypeAlias = Balancer[str] | Iterable[str] | Route
#: The names of the settings of a health check.
CHECK_SETTINGS = tuple(field.name for field in dataclasses.fields(Route) if field.name.startswith("check"))


class Upstream(NamedTuple):
    """A route as the compiled proxy takes it."""

    host: str
    prefix: str
    balancer: Balancer[str]
    check: tuple[str, str | None, int | None, int, int] | None
    backups: Balancer[str] | None

    @property
    def balancers(self) -> list[Balancer[str]]:
        """The balancer of the primary servers, and that of the backups if there is one."""
        return [self.balancer] if self.backups is None else [self.balancer, self.backups]


class WeightUpdate(dict[str, float]):
    """Backends with their weights, which `Proxy.reload` gives to the existing balancer, as it does with a list."""


#: The routes by name, followed by the default route under the key None.
Upstreams: TypeAlias = dict[str | None, Upstream]


def upstreams(
    default: Backends, routes: Mapping[str, Backends], checks: Route, *, is_keyed: bool
) -> Upstreams:
    """Check the routes, and give each a balancer. `checks` has the proxy's default settings for health checks."""
    names: dict[tuple[str, str], str] = {}
    for route in routes:
        parts = _ROUTE.fullmatch(route) if isinstance(route, str) and route else None
        if parts is None:
            raise ConfigError(
                f"routes: {safe_repr(route)} must be /prefix, host or host/prefix, without a port, a query, escapes or patterns"
            )
        if names.setdefault(((parts[1] or "").lower(), "" if parts[2] == "/" else parts[2]), route) != route:
            raise ConfigError(f"routes: {safe_repr(route)} means the same as an earlier route")

    def upstream(host: str, prefix: str, backends: Backends) -> Upstream:
        route = as_route(backends)
        balancer = _balancer(route.backends, is_keyed=is_keyed)
        backups = None if route.backups is None else _balancer(route.backups, is_keyed=is_keyed)
        return Upstream(host, prefix, balancer, _check(route, checks), backups)

    result: Upstreams = {name: upstream(*parts, routes[name]) for parts, name in names.items()}
    result[None] = upstream("", "", default)
    if not any(each.check for each in result.values()):
        _check(checks, checks)  # raises if the proxy has settings for a check, but no route has a check
    balancers = (layer for each in result.values() for layer in layers(each.balancer))
    if is_keyed and not any(isinstance(balancer, Hashed) for balancer in balancers):
        raise ConfigError("sticky: only a Hashed balancer uses it; pass one, or a list of addresses")
    return result


def as_route(backends: Backends, backups: Balancer[str] | Iterable[str] | None = None) -> Route:
    """Wrap backends in a `Route` with default settings, unless they are one already. Give it `backups`, if any."""
    route = backends if isinstance(backends, Route) else Route(backends)
    if backups is None:
        return route
    if route.backups is not None:
        raise ConfigError("backups: they are given twice, here and in the Route; give only one of them")
    return dataclasses.replace(route, backups=backups)


def _check(route: Route, defaults: Route) -> tuple[str, str | None, int | None, int, int] | None:
    own = {name: value for name in CHECK_SETTINGS if (value := getattr(route, name)) is not None}
    both = dataclasses.replace(defaults, **own)
    if both.check:
        counts = both.check_failures or FAILURES, both.check_successes or _SUCCESSES
        return both.check, both.check_host, both.check_status, *counts
    if own.keys() - {"check"}:
        raise ConfigError("`check_host`, `check_status`, `check_failures` and `check_successes` need `check`")
    return None


def check_text(name: str, text: object, pattern: str, form: str) -> None:
    """Raise `ConfigError` unless a setting is None or matches a pattern."""
    if text is not None and not (isinstance(text, str) and re.fullmatch(pattern, text, re.ASCII)):
        raise ConfigError(f"{name}: {safe_repr(text)} must be {form}")


def check_count(name: str, count: object) -> None:
    """Raise `ConfigError` unless a setting is None or a positive whole number."""
    if count is not None and not (isinstance(count, int) and 0 < count < 2**31):
        raise ConfigError(f"{name}: {count!r} is not a positive whole number")


def _balancer(backends: Balancer[str] | Iterable[str], *, is_keyed: bool) -> Balancer[str]:
    """Return a balancer that a proxy can use."""
    if isinstance(backends, str):
        raise ConfigError(
            f"the backends {safe_repr(backends)} are one text; put the address into a list, or pass a balancer such as RoundRobin(addresses)"
        )
    if isinstance(backends, Balancer):
        balancer: Balancer[str] = backends
    else:
        balancer = hashed(backends) if is_keyed else LeastConnections(backends)
    for layer in layers(balancer):
        resume(layer)
        if "pick" in vars(layer) or overrides(type(layer), "pick"):
            raise ConfigError(
                f"{type(layer).__name__} overrides pick, which a proxy cannot call, because it runs without the interpreter; "
                "steer the choice with weights, Trusted, `routes` or `sticky`"
            )
        if overrides(type(layer), "done"):
            raise ConfigError(
                f"{type(layer).__name__} overrides done, which a proxy cannot call, because it runs without the "
                "interpreter; pass a balancer that does not override it, and read its stats()"
            )
    for backend in balancer.backends:
        try:
            checked_backend(backend)
        except ConfigError as error:
            # Any server can register with a service, so skip an invalid address and keep using the valid ones.
            if service_of(balancer) is None:
                raise
            _log.warning("skips an address of the service: %s", error)
    return balancer


def hashed(backends: Iterable[str]) -> Balancer[str]:
    """Return a balancer that gives each key the same backend, and follows `backends` if they are a service."""
    balancer = Hashed(Maglev(backends if isinstance(backends, Mapping) else list(backends)))
    follow(balancer, backends)
    return balancer


def checked_backend(backend: object) -> str:
    """Return a backend if it is an address that a proxy can use."""
    if isinstance(backend, str) and re.match(r"unix:\D", backend):
        refuse_on_windows(f"the Unix socket {safe_repr(backend)}", "let the backend listen at 127.0.0.1:PORT")
    if isinstance(backend, str) and re.fullmatch(r"unix:\.{0,2}/[^\0]+", backend):
        return backend
    # The compiled proxy needs brackets around an IPv6 address, which `split_origin` demands with a default port.
    if isinstance(backend, str) and "=" not in backend:
        with contextlib.suppress(ValueError):
            if split_origin(backend, 0)[2]:
                return backend
    raise ConfigError(
        f"backend {safe_repr(backend)} is no address: it must be host:port, https://host:port or unix:/path"
    )


def resolved(backends: Iterable[str], present: Container[str]) -> Iterator[tuple[str, list[Ip]]]:
    """Yield each backend with its IP addresses. A failed lookup is an error unless the backend is already `present`."""
    for backend in backends:
        try:
            _, host, _ = split_origin(backend)
            found = socket.getaddrinfo(host.encode(), None, type=socket.SOCK_STREAM)
            yield backend, [ip_address(address[0]) for *_, address in found]
        except ValueError:
            continue  # a Unix socket, or an invalid address from a service
        except OSError as error:
            if backend not in present:
                raise ConfigError(
                    f"the host of backend {safe_repr(backend)} is unknown ({error.strerror})"
                ) from None
