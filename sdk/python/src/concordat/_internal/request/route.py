"""The middleware's service-wide and per-route options (L11).

Joining a transaction lets the caller decide whether a route's writes commit, so each route must opt in.
Several options concern *holds*, in which the service keeps its database transaction open between calls.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, TypedDict

from ..branch.isolation import Isolation, check_level
from .warnings import Warnings


class Route(TypedDict, total=False):
    """Options that control how a route participates in transactions. They can also be set service-wide."""

    incoming: Literal["accept", "require", "ignore"]
    """How the route treats transactions. If this is unset, transactional requests are rejected with status 403.

    - "accept": join the caller's transaction if the request has a valid header.
    - "require": like "accept", but reject requests without a transaction with status 400.
    - "ignore": serve every request outside the transaction. This is intended for routes that only handle a gateway's
      subrequests, such as nginx's auth_request.
    """
    isolation: Isolation | None
    """The isolation level of a request's branches, such as "READ COMMITTED".

    A route can join a serializable transaction only if it declares "SERIALIZABLE"; see ``concordat.Client.run``. The
    option does not affect requests outside a transaction. PostgreSQL detects serialization conflicts only among
    SERIALIZABLE transactions, so before you declare that level for a route that uses PostgreSQL, switch all code that
    writes to the route's tables to SERIALIZABLE.
    """
    defer_durable_blocks: bool
    """Treats Django's ``atomic(durable=True)`` as an ordinary block, whose writes last only if the caller commits.

    First review the code after each such block. Work that relies on the commit, such as a charge at a third party,
    belongs in a job or in ``on_commit``.
    """
    independent: bool
    """Allows a request to use a database that its transaction already uses, as when two services share one.

    This is equivalent to calling ``concordat.independent()`` at the start of the handler, and carries the same risks.
    The transaction's other work in that database must be declared independent too. Serializable transactions cannot
    call an independent route.
    """
    read_waits: bool
    """Set this to False to stop the route's reads from waiting for undecided transactions. The default is True.

    A read that decides a write normally waits until the rows are final, so that code under a mutex stays correct. A
    route that locks those rows with SELECT FOR UPDATE, or checks a version, does not need that.
    """
    discard_declined_writes: bool
    """Lets a transaction commit without the writes that the handler committed before it responded with a 4xx status.

    Such writes, including those of the handler's own calls, are always rolled back. By default, the caller then
    receives the response, but cannot commit.
    """


class ServiceOptions(Route, total=False):
    """The options accepted by the ASGI, WSGI and Django middleware."""

    signing_keys: Sequence[str]
    """The keys shared with callers, each at least 32 characters long. Defaults to CONCORDAT_SIGNING_KEYS."""
    max_timeout: float
    """How long a request may hold locks, in seconds. The default and the maximum are 60."""
    service_name: str
    """The name under which callers track this service's holds: 1 to 64 characters from [A-Za-z0-9._-].

    It must be the same in all replicas, and unique among services. It defaults to the FastAPI title (if set), the Flask
    application's name, or the package of Django's ROOT_URLCONF.
    """
    max_holds: int
    """The maximum number of connections per pool that may stay in a transaction between calls. 0 disables holds.

    The default is three quarters of the pool's size, or 8 if the pool is unlimited.
    """
    threads: int
    """The number of request threads per process. Holds need this under WSGI, where it cannot be detected."""
    routes: Mapping[str, Route]
    """The participating routes, keyed by patterns such as "/orders/*" or "POST /bookings". The first match applies.

    Patterns use ``fnmatch`` syntax, so * also matches slashes. Trailing and repeated slashes are ignored. Routes are
    configured here rather than with decorators, because their options must take effect before other middleware, such as
    authentication, queries the database.
    """


def check_options(options: Route, known: Iterable[str]) -> None:
    if unknown := options.keys() - set(known):
        raise TypeError(f"the options {sorted(unknown)} are unknown: use {sorted(known)}")
    if options.get("incoming", "accept") not in ("accept", "require", "ignore"):
        raise ValueError(f"incoming must be 'accept', 'require' or 'ignore', not {options['incoming']!r}")
    for name in ("defer_durable_blocks", "discard_declined_writes", "independent", "read_waits"):
        if not isinstance(value := options.get(name, False), bool):
            raise TypeError(f"the option {name} must be True or False, not {value!r}")
    check_level(options.get("isolation"))


def normalize(path: str) -> str:
    """Return the path in the form that route patterns are matched against.

    A router may serve "/orders//7/" as "/orders/7". Extra slashes and trailing newlines are removed, so that a client
    cannot evade a route's options by using such a spelling.
    """
    return "/" + "/".join(filter(None, path.rstrip("\n").split("/")))


def has_dot_segment(path: str) -> bool:
    """Return whether the path contains a "." or ".." segment.

    Some routers resolve these segments and others do not. "/orders/../login" could therefore match the pattern
    "/orders/*" but reach the login handler, which has not opted in to transactions.
    """
    return not {".", ".."}.isdisjoint(normalize(path).split("/"))


class RouteEntry:
    """A configured route, and the warnings already logged for it."""

    def __init__(self, options: Route) -> None:
        self.options = options
        self.incoming = options.get("incoming")
        self._warnings = Warnings()

    def should_work(self, method: str) -> bool:
        """Return whether a successful request is expected to use a database or call a service.

        If such a request does neither, its handler may have bypassed the transaction.
        """
        return self.incoming == "require" or method in ("POST", "PUT", "PATCH", "DELETE")

    def warn(self, method: str, path: str, warning: str, pattern: str, id: str) -> None:
        """Log a warning once for each method and ``pattern``, which is the route that the web framework matched."""
        self._warnings.log_once(warning, (method, pattern), f"{method} {path!r}", id)
