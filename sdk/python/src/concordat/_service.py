"""The part of the middleware that does not depend on a framework (L2 and L11)."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Literal, TypedDict

from . import _testmode
from ._branch import Branch
from ._calls import REDIRECTS_WITHOUT_EFFECT
from ._errors import ConflictError, RollbackOnlyError, SecondCallError
from ._headers import MAX_TIMEOUT, RECEIPTS_HEADER, TRANSACTION_HEADER, Signature, load_keys, verify_request
from ._isolation import Isolation, check_level
from ._request import Bound, Failure, Request, current, logger, milliseconds, require_request
from ._runtime import Asyncio, Backoff, Threads, drive

if TYPE_CHECKING:
    from typing_extensions import Unpack

Headers = Iterable[tuple[str, str]]

_MAX_HELD = 1 << 20


class Route(TypedDict, total=False):
    """How requests take part. A service has these options for all its routes, and a route can override each."""

    incoming: Literal["accept", "require", "refuse"]
    """By default, accept a verified transaction. "require" answers 400 without one, and "refuse" 403 with one."""
    isolation: Isolation | None
    """The isolation level of a request's branches, such as "SERIALIZABLE"."""
    allow_no_work: bool
    """Whether a POST, PUT, PATCH or DELETE may succeed although it has used no wrapped database and made no call."""


class ServiceOptions(Route, total=False):
    """The options of every middleware."""

    signing_keys: Sequence[str]
    """The keys that are shared with the callers, each at least 32 characters. The default is CONCORDAT_SIGNING_KEYS."""
    max_timeout: float
    """How long a request may hold locks, in seconds. The default and the maximum are 60."""
    routes: Mapping[str, Route]
    """Options by pattern, such as "/orders/*" or "POST /bookings". The first that matches applies.

    A pattern is as for ``fnmatch``, so * also matches slashes. Trailing and repeated slashes do not count. These are
    no decorators, because they must apply before the statements of other middleware, such as an authentication.
    """


@dataclass(frozen=True)
class Reply:
    """A response that the middleware must send instead of the application's."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes


def _reply(status: int, text: str, receipts: str | None = None) -> Reply:
    body = f"concordat: {text}\n".encode()
    headers = [("Content-Type", "text/plain; charset=utf-8"), ("Content-Length", str(len(body)))]
    return Reply(status, [*headers, (RECEIPTS_HEADER, receipts)] if receipts else headers, body)


def _check_options(options: Route, known: Iterable[str]) -> None:
    if unknown := options.keys() - set(known):
        raise TypeError(f"the options {sorted(unknown)} are unknown: use {sorted(known)}")
    if options.get("incoming", "accept") not in ("accept", "require", "refuse"):
        raise ValueError(f"incoming is {options['incoming']!r}, and must be 'accept', 'require' or 'refuse'")
    check_level(options.get("isolation"))


def _normalize(path: str) -> str:
    """Routers tolerate extra slashes, or a final line feed, which must not evade a route's options."""
    return "/" + "/".join(filter(None, path.rstrip("\n").split("/")))


class Service:
    """The options of one middleware. A wrong one raises ValueError or TypeError."""

    def __init__(self, **options: Unpack[ServiceOptions]) -> None:
        _check_options(options, ServiceOptions.__optional_keys__)
        self._default: Route = options
        self._keys = load_keys(options.get("signing_keys"))

        self._max_timeout = options.get("max_timeout", MAX_TIMEOUT)
        if not 0 < self._max_timeout <= MAX_TIMEOUT:
            raise ValueError(f"max_timeout must be above 0 and at most {MAX_TIMEOUT:g} seconds")

        self._routes: list[tuple[str | None, str, Route]] = []
        for pattern, route in options.get("routes", {}).items():
            _check_options(route, Route.__optional_keys__)
            match = re.fullmatch("(?:([A-Z]+) )?(/[^{<]*)", pattern)  # a router's own placeholders would never match
            if not match:
                raise ValueError(f"the route {pattern!r} is not a pattern such as '/orders/*' or 'POST /bookings'")
            self._routes.append((match[1], _normalize(match[2]), self._default | route))

    def begin(
        self, method: str, path: str, header: str | None, *, asynchronous: bool = False
    ) -> IncomingRequest | Reply | None:
        """Decide about a request before its handler runs.

        Args:
            method: The HTTP method.
            path: The decoded path as the application's router sees it, without the query.
            header: The value of Concordat-Transaction, with repeated ones joined by commas.
            asynchronous: Whether the request runs on this thread's asyncio loop.

        Returns:
            An IncomingRequest if it takes part. A Reply if it is refused: do not run the handler. None for an ordinary
            request: run the handler in ``concordat.local()``, because a server may leak another request's context.
        """
        method = method.upper()
        route = self._route(method, path)
        required = route.get("incoming") == "require"
        if header is None:
            if required and not _testmode.active:
                return _reply(400, f"this route requires a transaction, and the header {TRANSACTION_HEADER} is missing")
            return None

        if route.get("incoming") == "refuse":
            return _reply(
                403, "this route refuses transactions: call it outside a transaction, or as local work", "refused"
            )

        now = milliseconds(time.time())
        try:
            transaction, signature = verify_request(header, self._keys, now)
        except ValueError as error:
            return _reply(403, str(error), "refused")

        if (outer := _current_incoming()) and outer._signature == signature and not outer._request.ended:
            # The outer middleware would replace the receipts of this one.
            return _reply(500, str(outer._request.forbid("the middleware is installed twice: remove the inner one")))

        timeout = min(transaction.timeout_ms / 1000, transaction.valid_for(now), self._max_timeout)
        request = Request(
            Asyncio() if asynchronous else Threads(),
            replace(transaction, timeout_ms=milliseconds(timeout)),
            self._keys,
            route.get("isolation"),
            f"its timeout, of which this service had {timeout:g} s",
        )
        expects_work = (required or method in ("POST", "PUT", "PATCH", "DELETE")) and not route.get("allow_no_work")
        return IncomingRequest(request, signature, expects_work)

    def _route(self, method: str, path: str) -> Route:
        methods = (None, method, "GET") if method == "HEAD" else (None, method)  # routers give HEAD to a GET handler
        for wanted, pattern, route in self._routes:
            if wanted in methods and any(fnmatchcase(_normalize(path) + end, pattern) for end in ("", "/")):
                return route
        return self._default


class IncomingRequest:
    """A request that takes part in a transaction. ``Service.begin`` creates it.

    Run the handler inside ``context()``, and hold its response. Call ``end`` or ``aend`` exactly once, before the first
    byte is sent. Then send the Reply that it returns, or else the response with ``receipts`` as Concordat-Receipts.
    """

    receipts: str
    """The value of the response's header, after ``end``. It replaces one that the handler has copied from a call."""

    def __init__(self, request: Request, signature: Signature, expects_work: bool) -> None:
        self._request = request
        self._signature = signature
        self._expects_work = expects_work
        self._exception: BaseException | None = None
        self._older_exception = sys.exc_info()[1]  # the server itself may run in an except block
        request.storage[IncomingRequest] = self

        self.callbacks_done: Future[None] | None = None
        """Set by ``end`` if after_commit callbacks wait for the outcome. A graceful stop must wait for this."""

    def context(self) -> AbstractContextManager[None]:
        """Return a context for the application's code. Use it for a streamed body too, or that would commit alone."""
        return Bound(self._request)

    @property
    def failed(self) -> bool:
        """Whether the run cannot commit. The caller is told why, so a resulting exception need not be logged."""
        return self._request.failure is not None

    def cancel(self) -> None:
        """Free the locks soon, because the caller has closed the connection. ``end`` is still needed."""
        failure = Failure(RollbackOnlyError, "the caller has closed the connection")
        self._request.runtime.spawn(self._request.abandon(failure))

    def end(self, status: int | None, headers: Headers = ()) -> Reply | None:
        """Prepare or roll back, and return what replaces the response, if anything does.

        Args:
            status: That of the response, or None if the handler has raised. There is always a Reply then.
            headers: Its headers and trailers, among which a grpc-status may report a failure.
        """
        if isinstance(self._request.runtime, Asyncio):
            raise TypeError("the request is asynchronous: use aend")
        return drive(self.aend(status, headers))

    async def aend(self, status: int | None, headers: Headers = ()) -> Reply | None:
        """Like ``end``, for an asynchronous request. It finishes even if the task is cancelled."""
        return await self._request.runtime.shield(self._end(status, headers))

    async def _end(self, status: int | None, headers: Headers) -> Reply | None:
        request = self._request
        grpc_failed = any(name.lower() == "grpc-status" and value != "0" for name, value in headers)
        succeeded = status is not None and status < 400 and not grpc_failed
        watched = self._check_success(status) if succeeded else None

        value = "none"
        if await request.vote(succeeded):
            await request.close()
            if receipts := request.all_receipts():
                value = " ".join([str(len(receipts)), *receipts])
            if watched:
                self._start_watching(watched)

        failure = request.failure
        self.receipts = self._signature.sign_response(failure.header if failure else value)
        if not failure:
            return _reply(500, "the handler has failed", self.receipts) if status is None else None

        if failure.kind is not ConflictError:
            logger.warning("transaction %s cannot commit: %s", request.id, failure.message)

        # The application's own error response stays, but a framework's page for status 500 would hide the reason.
        is_error_page = status == 500 and self._exception is not None
        if status is not None and not succeeded and not is_error_page:
            return None
        contended = failure.kind in (ConflictError, SecondCallError)
        return _reply(409 if contended else 500, failure.message, self.receipts)

    def _check_success(self, status: int | None) -> Branch | None:
        """Fail the run if the response cannot be trusted. Return the branch whose outcome the callbacks wait for."""
        request = self._request
        used = [branch for branch in list(request.branches.values()) if branch.connected]

        if self._exception:
            request.forbid(
                f"the handler has raised {type(self._exception).__name__}, but an exception handler has answered with "
                f"status {status}: answer with 400 or more, or catch the exception in the handler if it is harmless"
            )
        if self._expects_work and not used and not request.called and status not in REDIRECTS_WITHOUT_EFFECT:
            request.forbid(
                "the request has used no wrapped database and made no call, so its work may have committed already, "
                "on a connection that is not wrapped or in a thread without the context. If it has no such work, give "
                "its route or the middleware the option allow_no_work"
            )

        if not request.callbacks():
            return None
        if not used:
            request.forbid(
                "a service learns the outcome from its database: use one, or move the after_commit callback or the "
                "background task to the caller"
            )
            return None
        used[0].watched = True
        return used[0]

    def _start_watching(self, branch: Branch) -> None:
        done = self.callbacks_done = Future()
        done.set_running_or_notify_cancel()  # those who wait cannot cancel it

        async def watch() -> None:
            try:
                if await self._has_committed(branch):
                    await self._request.run_callbacks()
            finally:
                done.set_result(None)

        self._request.runtime.spawn(watch())

    async def _has_committed(self, branch: Branch) -> bool:
        request = self._request
        backoff = Backoff(request.runtime, request.expires + 60, longest=1)
        while await backoff.pause():
            try:
                outcome = await branch.run(branch.outcome)
            except Exception:
                logger.debug("transaction %s: cannot ask for the outcome", request.id, exc_info=True)
                continue
            if outcome != "prepared":
                return outcome == "committed"

        logger.warning("transaction %s: the outcome is still unknown, so its callbacks are dropped", request.id)
        return False


def _current_incoming() -> IncomingRequest | None:
    request = current()
    return request.storage.get(IncomingRequest) if request else None


def report_exception(error: BaseException) -> None:
    """Tell the current request, if there is one, that its handler has raised an exception that the framework handles.

    The handler's work is then incomplete. So if the response is a success nevertheless, the run fails.
    """
    if (incoming := _current_incoming()) and error is not incoming._older_exception:
        incoming._exception = error


def add_background_task(task: Callable[[], object]) -> None:
    """Delay what a framework would run after the response until the global commit. The task may be async.

    It belongs to the whole request. So unlike an after_commit callback, it survives a local rollback.
    """
    require_request("add_background_task").add_callback(task)


def must_send(headers: Headers, held_bytes: int) -> bool:
    """Return whether an incomplete response can be held no longer: it exceeds 1 MiB, or is a stream of events.

    A missing length tells nothing, because compression removes it from ordinary responses.
    """
    return held_bytes > _MAX_HELD or any(
        name.lower() == "content-type" and value.startswith("text/event-stream") for name, value in headers
    )
