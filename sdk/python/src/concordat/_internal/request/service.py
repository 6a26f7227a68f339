"""Decides what happens to an incoming request before its handler runs.

Depending on the signed transaction header and the route's options, the request joins its caller's transaction, runs as
an ordinary request, or is rejected. See rules L11, H1, H4 and H7 in docs/design/libraries.

The caller may ask for a *hold*, in which the service keeps its database transaction open between calls. Later calls
then carry a *ticket*, which names the process with the open connection (the *holder*) and the previous call (the
*step*). If a call reaches any other process, that process forwards it or asks the sender to resend it. A final OPTIONS
request either prepares the hold or *drops* it, which rolls it back.

Holds also require admission control. If all of a server's threads were waiting for a row that a hold has locked, none
would be left to serve the call that releases the lock. ``holder.budget`` therefore counts the threads in use, and a
request that would take the last one gets status 429. The sender then resends it.
"""

import asyncio
import functools
import itertools
import math
import os
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from fnmatch import translate
from typing import Unpack

from ..branch.isolation import strictest
from ..context import ENCLOSED, context
from ..hold.holder import Holder
from ..runtime import Asyncio, Runtime, Threads, drive, resolve
from ..wire.failure import INDEPENDENT_CALLS, lost_hold
from ..wire.names import BUSY, DEBUG_ALLOWANCE, MAX_TICKETS, MAX_TIMEOUT, SERVICE_NAME, milliseconds
from ..wire.problem import Problem, problem_of
from ..wire.reply import Reply, text_reply
from ..wire.response import ReceiptsHeader
from ..wire.signing import KEYS_VARIABLE, TRANSACTION_HEADER, Signature, TransactionHeader, load_keys, verify_request
from ..wire.trace import Span
from . import testmode
from .arrival import Arrival
from .context import current, outside, waiting
from .incoming import IncomingRequest, RequestFromTest, current_incoming, log_failure
from .rejections import RejectionLog
from .request import Request
from .route import Route, RouteEntry, ServiceOptions, check_options, has_dot_segment, normalize
from .serializable import check_route
from .surveyed import SurveyedRequest

# Numbers the Service objects in a process, so that a forwarded call reaches the right one even if two have the same
# name. All worker processes create their services in the same order, and therefore assign the same numbers.
_ordinals = itertools.count()

_SAFE_METHODS = ("GET", "HEAD")


def _outer_request() -> IncomingRequest | None:
    """Return the request that another Concordat middleware is serving further up the stack, if any.

    A request that has ended does not count. It is merely left over in a context that the server has reused.
    """
    outer = current_incoming()
    return outer if outer and not outer._request.state.ended and not outer._request.in_test_mode else None


def _installed_twice(outer: IncomingRequest) -> Reply:
    problem = Problem(
        "middleware-twice",
        "the Concordat middleware is installed twice: remove the inner one, and list its routes in the outer one",
    )
    return text_reply(500, str(outer._request.state.forbid(problem)))


def _takes_no_part(method: str, path: str) -> str:
    return Problem(
        "route-not-enabled",
        f"{method} {normalize(path)} does not accept transactions: list it in the routes option with "
        "incoming='require', or call it as outside work if it may commit independently",
    )


def _join_test(run: Request, route: RouteEntry, method: str, path: str) -> IncomingRequest | Reply:
    """In test mode, let a test client's request run directly in the test's transaction, if the route allows it."""
    if not route.incoming:
        return text_reply(403, _takes_no_part(method, path))
    if run.header.serializable:
        try:
            check_route(route.options, method, normalize(path))
        except ValueError as error:
            return text_reply(403, str(error))

    run.state.isolation = strictest(run.state.isolation, route.options.get("isolation"))
    run.defers_durable_blocks = route.options.get("defer_durable_blocks", False)
    return RequestFromTest(run)


class Service:
    """The framework-independent core of a middleware. Invalid options raise ValueError or TypeError.

    Like the rest of ``concordat.adapters``, this class is not a stable API.
    """

    def __init__(self, **options: Unpack[ServiceOptions]) -> None:
        check_options(options, ServiceOptions.__optional_keys__)
        self._keys = load_keys(options.pop("signing_keys", None))
        self._default = RouteEntry(options)

        self._max_timeout = options.get("max_timeout", MAX_TIMEOUT)
        if not 0 < self._max_timeout <= MAX_TIMEOUT:
            raise ValueError(f"max_timeout must be above 0 and at most {MAX_TIMEOUT:g} seconds")

        self._name = options.get("service_name")
        if self._name is not None and not re.fullmatch(SERVICE_NAME, self._name):
            raise ValueError(f"service_name must be 1 to 64 characters from [A-Za-z0-9._-], not {self._name!r}")
        self._max_holds, self._threads = options.get("max_holds"), options.get("threads")
        if options.get("max_holds", 0) < 0 or options.get("threads", 1) < 1:
            raise ValueError("max_holds must be at least 0, and threads at least 1")
        if self._max_holds and self._threads == 1:
            raise ValueError(
                Problem(
                    "holds-not-supported",
                    "this service cannot hold transactions open, because it has a single thread: raise threads, or "
                    "remove max_holds",
                )
            )

        self._ordinal = next(_ordinals)
        self._mutexes: defaultdict[int, threading.Lock] = defaultdict(threading.Lock)  # keyed by process id
        self._holders: dict[int, Holder] = {}  # keyed by process id
        self._stopping = False
        self._rejections = RejectionLog()

        self._routes: list[tuple[str | None, re.Pattern[str], RouteEntry]] = []
        for pattern, route in options.get("routes", {}).items():
            check_options(route, Route.__optional_keys__)
            match = re.fullmatch("(?:([A-Z]+) )?(/[^{<]*)", pattern)  # a router's own placeholders would never match
            if not match:
                raise ValueError(f"the route {pattern!r} is not a pattern such as '/orders/*' or 'POST /bookings'")

            entry = RouteEntry(self._default.options | route)
            if not entry.incoming:
                raise ValueError(
                    f"the route {pattern!r} would not accept transactions: give it incoming='require', or remove it"
                )
            self._routes.append((match[1], re.compile(translate(normalize(match[2]))), entry))

    def check_key(self) -> None:
        """Raise ValueError if a route accepts transactions but no signing key is configured, except in test mode.

        Call this when the application starts serving requests and no earlier, because migrations and tests may load the
        application without a key.
        """
        routes = [self._default, *(route for _, _, route in self._routes)]
        takes_part = any(route.incoming in ("accept", "require") for route in routes)
        if takes_part and not self._keys and not testmode.active:
            raise ValueError(
                Problem(
                    "no-signing-key",
                    f"this service has no signing key, but a route takes part in transactions: set {KEYS_VARIABLE} or "
                    "the signing_keys option. In a test, turn on concordat.testing before the application "
                    "starts",
                )
            )

    def check_holding(self, default_name: str, obstacle: str = "") -> None:
        """Raise ValueError if ``max_holds`` is positive but the service cannot support holds.

        Args:
            default_name: The framework's name for the application, as in ``Arrival.service_name``.
            obstacle: Why the framework's configuration prevents holds, as in ``Arrival.obstacle``.
        """
        if self._max_holds and obstacle:
            raise ValueError(
                Problem(
                    "holds-not-supported",
                    f"this service cannot hold transactions open, because {obstacle}; or remove max_holds",
                )
            )
        if self._max_holds and not (self._name or default_name):
            raise ValueError(
                Problem(
                    "holds-not-supported",
                    "this service cannot hold transactions open, because it has no name: set the service_name option, "
                    "or remove max_holds",
                )
            )

    def begin(self, method: str, path: str, arrival: Arrival | None) -> IncomingRequest | Reply | None:
        """Decide how to handle a request. Call this before running the handler.

        Args:
            method: The HTTP method.
            path: The decoded path as the application's router sees it, without the query string.
            arrival: The request's details, or None if it has no Concordat-Transaction header.

        Returns:
            - An IncomingRequest if the request joins a transaction.
            - A Reply if the library responds itself. Send it, and do not run the handler.
            - None for an ordinary request, or if the route ignores transactions. Run the handler inside
                ``ordinary``, because the server may have leaked another request's context.

        The run fails if the middleware is installed twice, that is, if an outer Concordat middleware is already serving
        this request in a transaction. This is detected even if the outer middleware has removed the header.
        """
        if arrival is None:
            return self._ordinary(Threads, method.upper(), path)
        return drive(self._begin(Threads(), method.upper(), path, arrival))

    async def abegin(self, method: str, path: str, arrival: Arrival | None) -> IncomingRequest | Reply | None:
        """The asyncio version of ``begin``."""
        if arrival is None:
            return self._ordinary(Asyncio, method.upper(), path)
        return await self._begin(Asyncio(), method.upper(), path, arrival)

    def ordinary(self, method: str, path: str) -> AbstractContextManager[Callable[[], None] | None]:
        """Return the context for a request that ``begin`` has left outside any transaction.

        It is like ``concordat.outside()``, except that a read which decides a write may wait for undecided branches.
        If so, the context yields a function that stops those waits. Call it before any background work in the block.
        """
        method, run = method.upper(), current()
        is_enclosed = context.get() is ENCLOSED or (run and not run.state.ended)  # it would wait for its own caller
        if method in _SAFE_METHODS or is_enclosed or not self._route(method, path).options.get("read_waits", True):
            return outside()
        return waiting()

    async def astop(self) -> None:
        """Roll back all holds, and wait for pending callbacks. In a synchronous service, this is automatic at exit.

        Call this after the server has stopped accepting requests, and before the application closes its pools.
        """
        self._stopping = True
        try:
            if holder := self._holders.get(os.getpid()):
                await holder.stop()
                await asyncio.gather(*map(asyncio.wrap_future, list(holder.open_callbacks)))
        finally:
            self._stopping = False  # a test may start the application again

    def _ordinary(self, runtime: Callable[[], Runtime], method: str, path: str) -> IncomingRequest | Reply | None:
        """Handle a request that has no transaction header, or whose route ignores the header."""
        # The header may be missing only because an outer Concordat middleware removed it, as when a WSGI application is
        # mounted inside an ASGI one. Treating the request as ordinary would let its handler commit outside the
        # transaction.
        if outer := _outer_request():
            return _installed_twice(outer)

        route, run = self._route(method, path), current()
        if run and run.in_test_mode and not run.state.ended and route.incoming != "ignore":
            return _join_test(run, route, method, path)
        if (survey := testmode.survey_file()) and route.incoming != "ignore":
            return SurveyedRequest(survey, runtime(), route.options, method, normalize(path))

        if route.incoming == "require" and not testmode.active:
            self._rejections.add(method, normalize(path))
            return text_reply(
                400,
                Problem(
                    "transaction-required",
                    f"this route requires a transaction, and the {TRANSACTION_HEADER} header is missing",
                ),
            )
        return None

    async def _begin(
        self, runtime: Runtime, method: str, path: str, arrival: Arrival
    ) -> IncomingRequest | Reply | None:
        """Handle a request that has a transaction header."""
        route = self._route(method, path)
        if route.incoming == "ignore" and not has_dot_segment(path):
            return self._ordinary(type(runtime), method, path)

        try:
            header, signature = self._verify(method, path, route, arrival)
        except ValueError as error:
            problem = problem_of(error)
            self._rejections.add_refusal(arrival.headers.get(TRANSACTION_HEADER.lower(), ""), problem)
            refusal = ReceiptsHeader("refused", reason=problem.message, error_name=problem.name)
            return text_reply(403, problem, str(refusal))

        if (outer := _outer_request()) and outer._signature.digest == signature.digest:
            return _installed_twice(outer)  # the outer middleware would overwrite this one's receipts

        expects_work = route.should_work(method) and not header.end
        warn = functools.partial(route.warn, method, normalize(path))
        holder = self._holder(arrival)
        return await _Admission(
            self, holder, runtime, arrival, header, signature, route.options, method, expects_work, warn
        ).decide()

    def _verify(
        self, method: str, path: str, route: RouteEntry, arrival: Arrival
    ) -> tuple[TransactionHeader, Signature]:
        """Verify the header and apply this service's timeout limit. Raise ValueError to reject the request."""
        now = milliseconds(time.time())
        header, signature = verify_request(method, arrival.headers.get(TRANSACTION_HEADER.lower(), ""), self._keys, now)

        # ``header.end`` is "prepare" or "drop" in the request that ends a hold, and empty in all other requests.
        if header.end and method != "OPTIONS":
            raise ValueError(Problem("invalid-header", "only an OPTIONS request can end a hold"))
        if has_dot_segment(path):
            raise ValueError(
                Problem(
                    "route-not-enabled",
                    f"routers disagree about the path {normalize(path)}, so its route is unknown: send it without the "
                    "segments '.' and '..'",
                )
            )
        if not route.incoming and not header.end:  # OPTIONS must be able to end a hold on a POST-only route
            raise ValueError(_takes_no_part(method, path))
        if header.serializable and not header.end:
            check_route(route.options, method, normalize(path))

        timeout = min(header.timeout_ms / 1000, header.valid_for(now), self._max_timeout + DEBUG_ALLOWANCE)
        return replace(header, timeout_ms=milliseconds(timeout)), signature

    def _holder(self, arrival: Arrival) -> Holder:
        """Return this process's registry of holds. It is created on first use, because the server may fork."""
        with self._mutexes[os.getpid()]:  # an inherited lock may be held by a thread that no longer exists
            if os.getpid() not in self._holders:
                name = self._name or re.sub("[^A-Za-z0-9._-]", "-", arrival.service_name)[:64]
                self._holders[os.getpid()] = Holder(name, self._ordinal)
            return self._holders[os.getpid()]

    def _route(self, method: str, path: str) -> RouteEntry:
        """Return the first configured route that matches, or else the service-wide defaults."""
        methods = (None, method, "GET") if method == "HEAD" else (None, method)  # routers send HEAD to GET handlers
        normal = normalize(path)
        with_slash = normal + "/"

        for wanted, pattern, route in self._routes:
            if wanted in methods and (pattern.match(normal) or pattern.match(with_slash)):
                return route
        return self._default


@dataclass
class _Admission:
    """Decides whether a verified request runs without a hold, in a new or existing hold, or in another worker."""

    service: Service
    holder: Holder
    runtime: Runtime
    arrival: Arrival
    header: TransactionHeader
    signature: Signature
    route: Route
    method: str
    expects_work: bool
    warn: Callable[[str, str, str], None]

    async def decide(self) -> IncomingRequest | Reply:
        """Return the request whose handler should run, or the reply to send instead."""
        # ``tickets`` maps service names to tickets, and is None if the caller did not ask for holds. A ticket has the
        # form HOLDER.STEP. On the first call to this service, there is no ticket under its name yet.
        tickets, name = self.header.tickets, self.holder.service_name
        ticket = (tickets or {}).get(name, "")
        holder, _, step = ticket.partition(".")

        if not self.header.end:
            if tickets is None:
                return await self._without_hold("")
            if self.service._max_holds == 0:
                return await self._without_hold(
                    "this service has max holds set to 0: raise its max_holds option. If another service or the caller "
                    f"uses the same database, that does not help: {INDEPENDENT_CALLS}"
                )
            # A call cycle: this service called another, which is now calling back. The first request still occupies the
            # hold, so waiting for the hold would deadlock.
            if ticket == BUSY:
                return await self._without_hold(
                    f"this call loops back to {name}, which is waiting for it and cannot share its transaction. Pass "
                    f"the data with the call, or call after the response. Otherwise: {INDEPENDENT_CALLS}"
                )
            if not ticket:
                return await self._begin_hold()

        # The request refers to an existing hold, which may be in another process.
        if step and holder != self.holder.name:
            return await self._forward(holder)
        if self.header.end == "drop":
            return await self.runtime.shield(self._drop_hold(step))
        return await self._continue_hold(step)

    @property
    def _threads(self) -> float:
        return self.service._threads or self.arrival.threads or math.inf

    def _new_request(self, holding: bool) -> Request:
        limit = f"its timeout, of which this service had {self.header.timeout_ms / 1000:g} s"
        request = Request(self.runtime, self.header, self.service._keys, self.route.get("isolation"), limit)
        request.state.independent = self.route.get("independent", False)
        request.state.read_waits = self.route.get("read_waits", True)
        request.state.has_safe_method = self.method in _SAFE_METHODS
        request.defers_durable_blocks = self.route.get("defer_durable_blocks", False)

        # In its own outgoing calls, the service sends BUSY as its ticket, so that ``decide`` can recognize a cycle.
        request.tickets = {**(self.header.tickets or {}), self.holder.service_name: BUSY} if holding else None
        return request

    def _join(self, request: Request) -> IncomingRequest:
        span = Span("concordat.request", self.arrival.headers)
        may_discard = self.route.get("discard_declined_writes", False)
        return IncomingRequest(request, self.signature, self.expects_work, may_discard, self.warn, self.holder, span)

    async def _without_hold(self, advice: str) -> IncomingRequest | Reply:
        """Admit a request whose work is prepared as soon as its handler returns.

        Without a hold, the request fails if the run already has a branch in the same database. ``advice`` is added to
        the resulting error to explain why there is no hold.
        """
        # If another worker process has a hold, this process may have to forward calls to it. Under WSGI, forwarding
        # occupies a server thread (``worker.blocks``). In that case, keep a thread free even if this process has no
        # holds of its own.
        worker = self.arrival._worker
        may_have_to_forward = bool(worker and worker.blocks and self.holder.relay.other_worker_holds(worker))
        if not self.holder.budget.admit_request(self.signature, self._threads, may_have_to_forward):
            return await self._busy()

        request = self._new_request(holding=False)
        request.state.second_call_advice = advice or request.state.second_call_advice
        return self._join(request)

    async def _begin_hold(self) -> IncomingRequest | Reply:
        """Admit the first call of a new hold, and let the other worker processes forward calls to it."""
        if obstacle := self._why_cannot_hold():
            request = self._new_request(holding=False)
            request.state.forbid(
                Problem("holds-not-supported", f"this service cannot hold transactions open, because {obstacle}")
            )
            return await self._end_without_handler(request)

        # Reserve a thread for forwarding. Suppose that a hold in another worker has locked a row. New holds in this
        # worker could occupy every thread while they wait for that row. This worker could then no longer forward calls
        # to the first hold, which needs those calls in order to finish.
        worker = self.arrival._worker
        threads = max(2, self._threads - 1) if worker and worker.blocks else self._threads
        if self.service._stopping or not self.holder.budget.admit_hold(self.signature, threads):
            return await self._busy()

        request = self._new_request(holding=True)
        request.hold = self.holder.begin(request.state, request.abandon, self.signature, self.service._max_holds)
        if worker:
            self.holder.relay.listen(worker, request.state.remaining())
        return self._join(request)

    def _why_cannot_hold(self) -> str:
        """Return the reason why this service cannot begin a hold, or "" if it can."""
        if not self.holder.service_name:
            return "it has no name: give the middleware the service_name option"
        if 1 in (self._threads, self.arrival.threads):
            return (
                "it has a single thread, which a request could block by waiting for a held row: start gunicorn or "
                "waitress with --threads 4 or more, and give the middleware that number as the threads option"
            )
        if not (self.service._threads or self.arrival.threads):
            return (
                "it must reserve threads, but does not know how many the server has: give the middleware the threads "
                "option, with the value of the server's --threads"
            )
        if len(self.header.tickets or ()) >= MAX_TICKETS:
            return f"more than {MAX_TICKETS} services would hold work for this transaction: split it"
        return self.arrival.obstacle

    async def _continue_hold(self, step: str) -> IncomingRequest | Reply:
        """Admit a later call to a hold in this process, or handle the request that prepares the hold."""
        request, hold = self._new_request(holding=True), self.holder.find(self.header, step)
        if not hold:  # do not begin a new hold, which would lack the work of the earlier calls
            request.state.fail(lost_hold("the service rolled back the earlier calls of this transaction"))
            return await self._end_without_handler(request)

        # Wait until the hold is free, and undo any calls after the ticket's step. The sender never accepted their
        # responses, so their work must not commit.
        try:
            if await hold.enter(request.state, request.abandon):
                request.hold = hold
                await hold.rewind(request.state, step)
        except BaseException as error:  # a cancellation, perhaps in the middle of a rollback
            request.state.fail(lost_hold("a call was cancelled", error))
            await self._join(request).aend(None)
            raise

        # The request that prepares the hold runs no handler. It takes over the work of all calls, and then ends like
        # any other successful request.
        if self.header.end and not request.state.failure:
            request.adopt(hold.take_all(request.state))
        return (
            await self._end_without_handler(request)
            if self.header.end or request.state.failure
            else self._join(request)
        )

    async def _drop_hold(self, step: str) -> Reply:
        """Roll back a hold at the sender's request.

        The run may continue after the rollback, which risks a lost update. Suppose that a call in this hold read a
        balance at an isolation level that prevents lost updates. This is called a *protected read*. After the rollback,
        the database can no longer detect a concurrent change to the balance, so the run must not write to that
        database. The reply lists all such databases so that the caller can enforce this rule.
        """
        request = self._new_request(holding=False)
        if hold := self.holder.find(self.header, step):
            request.adopt(hold.drop(request.state))
            await hold.end()
            await request.close(commit=False)
            self.holder.report_rollback(request.state, request.take_callbacks())
        else:
            request.state.fail(lost_hold("the hold has already ended, so its protected reads are unknown"))
        await request.vote(succeeded=False)

        if failure := request.state.failure:
            return text_reply(409, failure.problem, self.signature.sign_response(str(failure.header)))
        outcome = ReceiptsHeader("none", sorted(request.state.protected_reads))
        return text_reply(200, "the hold is rolled back", self.signature.sign_response(str(outcome)))

    async def _end_without_handler(self, request: Request) -> Reply:
        """End a request without running its handler."""
        incoming = self._join(request)
        reply = await incoming.aend(200) or text_reply(200, "the hold is prepared", incoming.receipts)
        await self._read_body()
        return replace(reply, callbacks_done=incoming.callbacks_done)

    async def _forward(self, holder: str) -> Reply:
        """Forward a request to its holder if that is a worker of the same server. Otherwise respond with 421."""
        worker, relay, budget = self.arrival._worker, self.holder.relay, self.holder.budget
        if not worker or not relay.reaches(worker, holder):
            await self._read_body()
            elsewhere = self.signature.sign_response(f"elsewhere {self.holder.name}")
            return text_reply(
                421,
                Problem(
                    "holder-unreachable", "another replica holds the work of this transaction: send the request again"
                ),
                elsewhere,
            )

        # Forwarding blocks this thread while the holder's handler waits for locks, so it must not take the last free
        # thread. A request that ends a hold is exempt, because it leads to locks being released.
        may_starve_holds = worker.blocks and not self.header.end
        if may_starve_holds and not budget.admit_request(self.signature, self._threads, other_worker_holds=True):
            return await self._busy()

        try:
            body = await self._read_body()
            reply = await self.runtime.block(
                lambda: relay.forward(worker, holder, body, self.header.timeout_ms / 1000 + 1)
            )
        finally:
            budget.release(self.signature)

        if reply:
            return reply
        failure = lost_hold("the worker process that held the transaction exited, or did not finish its response")
        log_failure(self.header.id, failure)
        return text_reply(409, failure.problem, self.signature.sign_response(str(failure.header)))

    async def _busy(self) -> Reply:
        """Respond with status 429, which makes the sender try again after a short delay."""
        await self._read_body()
        problem = Problem(
            "service-busy",
            "this replica is stopping, or is reserving its last thread for held transactions: send the request again",
        )
        return text_reply(429, problem, self.signature.sign_response("busy"))

    async def _read_body(self) -> bytes:
        """Read the request body. Otherwise the server may reset the connection before the sender gets the reply."""
        body: bytes = await resolve(self.arrival.read_body())
        return body
