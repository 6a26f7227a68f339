"""The options of a service, and those that apply to a request's route (L11)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, TypedDict

from ..branch.isolation import Isolation, check_level
from .warnings import Warnings


class Route(TypedDict, total=False):
    """How the requests of a route take part. As options of the service, these apply to all its routes."""

    incoming: Literal["accept", "require", "ignore"]
    """Without this option, a request in a transaction is refused with status 403.

    "accept" joins a verified transaction, and "require" also answers 400 without one. "ignore" serves every request as
    if it had none. It is for a route that only handles a gateway's subrequests, such as those of nginx's auth_request.
    """
    isolation: Isolation | None
    """The isolation level of a request's branches, such as "READ COMMITTED".

    Only a route with "SERIALIZABLE" joins a serializable transaction; see ``concordat.Client.run``. Ordinary requests
    keep their level, so in PostgreSQL, move every writer of the route's tables to SERIALIZABLE before you declare it.
    """
    independent: bool
    """Lets a request run beside other work of its transaction in the same database, as when two services share one.

    It is like calling ``concordat.independent()`` first in the handler, and has the same risks. The other work must
    declare it too. A request of a serializable transaction fails on such a route.
    """


class ServiceOptions(Route, total=False):
    """The options of every middleware."""

    signing_keys: Sequence[str]
    """The keys that are shared with the callers, each at least 32 characters. The default is CONCORDAT_SIGNING_KEYS."""
    max_timeout: float
    """How long a request may hold locks, in seconds. The default and the maximum are 60."""
    service_name: str
    """The name in this service's tickets: 1 to 64 of [A-Za-z0-9._-], the same in all replicas and in no other service.

    The default is FastAPI's title if one is set, the name of Flask's application, or the package of ROOT_URLCONF.
    """
    max_holds: int
    """How many connections of each pool may stay in a transaction between calls. 0 turns holding off.

    The default is three quarters of the pool's size, or 8 if it has no limit.
    """
    threads: int
    """The threads for requests in each process. Holding needs it in a WSGI server, which does not tell them."""
    routes: Mapping[str, Route]
    """The routes that take part, by pattern such as "/orders/*" or "POST /bookings". The first that matches applies.

    A pattern is as for ``fnmatch``, so * also matches slashes. Trailing and repeated slashes do not count. These are
    no decorators, because they must apply before the statements of other middleware, such as an authentication.
    """


def check_options(options: Route, known: Iterable[str]) -> None:
    if unknown := options.keys() - set(known):
        raise TypeError(f"the options {sorted(unknown)} are unknown: use {sorted(known)}")
    if options.get("incoming", "accept") not in ("accept", "require", "ignore"):
        raise ValueError(f"incoming must be 'accept', 'require' or 'ignore', not {options['incoming']!r}")
    if not isinstance(options.get("independent", False), bool):
        raise TypeError(f"independent must be True or False, not {options['independent']!r}")
    check_level(options.get("isolation"))


def normalize(path: str) -> str:
    """Routers tolerate extra slashes, or a final line feed, which must not evade a route's options."""
    return "/" + "/".join(filter(None, path.rstrip("\n").split("/")))


def has_dot_segment(path: str) -> bool:
    """Some routers resolve these and others do not, so "/orders/../login" may lead to a route that takes no part."""
    return not {".", ".."}.isdisjoint(normalize(path).split("/"))


class RouteEntry:
    """A route of the configuration."""

    def __init__(self, options: Route) -> None:
        self.options = options
        self.incoming = options.get("incoming")
        self._warnings = Warnings()

    def should_work(self, method: str) -> bool:
        return self.incoming == "require" or method in ("POST", "PUT", "PATCH", "DELETE")

    def warn(self, method: str, path: str, warning: str, pattern: str, id: str) -> None:
        self._warnings.log_once(warning, (method, pattern), f"{method} {path!r}", id)
