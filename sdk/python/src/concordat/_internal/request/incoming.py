"""The life cycle of an incoming request that has joined a transaction, from its handler to its response (L2).

Normally, a successful request's branches are prepared, and the response header lists their receipts. A failed request
is rolled back. If the caller asked for a *hold*, the database transactions stay open for further calls instead. The
hold records this call as a *step*, and the header carries a *ticket* that names the step. The next call presents the
ticket to continue from that step.

A service is never told the outcome. If the handler registered callbacks, the service polls the database for the outcome
of one prepared branch, the *watched* branch.
"""

import logging
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace

from ..branch.branch import MARKER_LIFE, Branch
from ..context import Bound
from ..hold.holder import Holder
from ..log import logger
from ..runtime import Asyncio, Backoff, drive
from ..wire.errors import ConflictError, RollbackOnlyError, SecondCallError
from ..wire.failure import Failure
from ..wire.names import DONE, Tickets
from ..wire.problem import Problem
from ..wire.reply import Reply, text_reply, transaction_headers
from ..wire.response import ReceiptsHeader
from ..wire.signing import Signature
from ..wire.trace import Span
from .call import REDIRECTS, REDIRECTS_WITHOUT_EFFECT
from .context import current, require_request
from .declined import has_committed_write
from .request import Request, has_wrapped
from .serializable import confirms_level
from .warnings import MANY_SUBTRANSACTIONS, NO_WORK

Headers = Iterable[tuple[str, str]]

_MAX_BUFFERED = 1 << 20


def log_failure(id: str, failure: Failure, exception: BaseException | None = None) -> None:
    """Log why a run cannot commit, with the handler's exception, which the server may never see.

    A conflict is routine, and the caller may retry it, so its level is DEBUG.
    """
    level = logging.DEBUG if failure.kind is ConflictError else logging.WARNING
    logger.log(level, "transaction %s cannot commit: %s", id, failure.problem, exc_info=exception)


class IncomingRequest:
    """An incoming request that participates in a transaction. Instances are created by ``Service.begin``.

    Run the handler inside ``context()``, and buffer its response. Call ``end`` or ``aend`` exactly once, before sending
    the first byte. If that returns a Reply, send the Reply. Otherwise send the handler's response, with ``headers``
    added.

    Like all of ``concordat.adapters``, this class is unstable.
    """

    receipts: str
    """The value of the Concordat-Receipts header. Available after ``end``."""

    pattern = ""
    """The route pattern that the framework matched. Set it before ``end``, so that warnings are logged per route."""

    callbacks_done: Future[None] | None = None
    """A future that completes when the request's callbacks have finished.

    ``end`` creates it if the request has callbacks, and ``Service.astop`` waits for it.
    """

    def __init__(
        self,
        request: Request,
        signature: Signature,
        expects_work: bool,
        may_discard: bool,
        warn: Callable[[str, str, str], None],
        holder: Holder,
        span: Span,
    ) -> None:
        """Wrap a request that ``Service`` has admitted.

        ``signature`` signs the response header. ``expects_work`` means that the handler should use a database or call a
        service. ``may_discard`` is the route's option ``discard_declined_writes``. ``warn(warning, pattern,
        transaction_id)`` logs a warning once per route. ``holder`` tracks the service's holds, callbacks and busy
        threads in this process.
        """
        self._request = request
        self._signature = signature
        self._expects_work = expects_work
        self._may_discard = may_discard
        self._warn = warn
        self._holder = holder
        self._span = span
        # The exception that the handler raised and the framework caught, as passed to ``report_exception``.
        self._exception: BaseException | None = None
        # If the server was started inside an except block, sys.exc_info() returns that exception during every request.
        # Remember it, so that it is not blamed on the handler.
        self._older_exception = sys.exc_info()[1]
        request.storage[IncomingRequest] = self

    @contextmanager
    def context(self) -> Iterator[None]:
        """Return a context manager in which to run the application's code.

        Also use it around code that generates a streamed body. Otherwise, that code's SQL statements would commit
        outside the transaction.
        """
        with Bound(self._request), self._span.current():
            yield

    @property
    def headers(self) -> list[tuple[str, str]]:
        """The Concordat-Receipts and Cache-Control headers, which override the handler's. Available after ``end``."""
        return transaction_headers(self.receipts)

    @property
    def failed(self) -> bool:
        """Whether the run has failed. If so, the caller is told why, and you need not log the exception."""
        return self._request.state.failure is not None

    def cancel(self) -> None:
        """Start rolling back when the caller disconnects, to release locks early. You must still call ``end``."""
        failure = Failure(RollbackOnlyError, Problem("cancelled", "the caller closed the connection"))
        self._request.runtime.spawn(self._request.abandon(failure))

    def end(self, status: int | None, headers: Headers = (), *, responds: bool = True) -> Reply | None:
        """Prepare, hold or roll back the request's work. Return a Reply if it must replace the handler's response.

        Args:
            status: The response's HTTP status, or None if the handler raised. With None, a Reply is always returned.
            headers: The response's headers and trailers. A nonzero grpc-status counts as a failure.
            responds: False if the adapter re-raises an exception to the server, and so cannot send any headers.
        """
        if isinstance(self._request.runtime, Asyncio):
            raise TypeError(Problem("wrong-context", "the request is asynchronous: use aend"))
        return drive(self.aend(status, headers, responds=responds))

    async def aend(self, status: int | None, headers: Headers = (), *, responds: bool = True) -> Reply | None:
        """The asyncio version of ``end``. It runs to completion even if the calling task is cancelled."""
        if status is None and sys.exception() is not self._older_exception:
            self._exception = sys.exception() or self._exception
        return await self._request.runtime.shield(self._end(status, headers, responds))

    async def _end(self, status: int | None, headers: Headers, responds: bool) -> Reply | None:
        """Check the request, end its database work, and build the response header. See ``end``."""
        request = self._request
        grpc_failed = any(name.lower() == "grpc-status" and value != "0" for name, value in headers)
        succeeded = status is not None and status < 400 and not grpc_failed

        # A "leaf" made no calls and used at most one pool. The caller uses this fact only to improve error messages.
        is_leaf = not request.called and len(request.schedulers) <= 1
        earlier_steps = request.hold.next_step if request.hold else 0
        try:
            with self._span.current():
                if succeeded:
                    await self._check_exception(status)
                watched = self._check_success(status) if succeeded else None
                discarded = not succeeded and not self._may_discard and await has_committed_write(request)

                # If the handler raised an exception, its branches must never be prepared. The check above covers
                # branches that wrote data, and read-only branches are normally not prepared anyway. A serializable run
                # does prepare read-only branches, however, so in that case roll them back explicitly.
                must_roll_back = self._exception is not None and request.header.serializable and not request.hold
                outcome = await self._settle(succeeded and not must_roll_back, watched)

            # Without a response header, the caller will never receive this call's ticket. Remove the call from the
            # hold. Otherwise, any branch that the call began would stay open and block the caller's next attempt.
            if request.hold and not responds:
                await request.hold.forget(earlier_steps)
        finally:
            # If the request used a hold, free the hold for the next call. Otherwise, mark the request's thread as free.
            if request.hold:
                await request.hold.leave(request.state)
            else:
                self._holder.budget.release(self._signature)
            self._span.end(failed=self.failed or not succeeded, id=request.id)

        if request.state.has_many_subtransactions:
            self._warn(MANY_SUBTRANSACTIONS, self.pattern, request.id)

        failure = request.state.failure
        outcome = replace(
            outcome, service=self._holder.service_name, leaf=is_leaf, discarded=discarded, omitted=request.omitted
        )
        self.receipts = self._signature.sign_response(str(outcome))
        if not failure and status is not None:
            return None
        if not failure:
            if responds:  # the exception goes on to the server, which logs its traceback
                how = f"raised {self._exception!r}" if self._exception else "sent no response"
                logger.warning("transaction %s: the handler %s [handler-failed]", request.id, how)
            return text_reply(500, "the handler failed", self.receipts)

        log_failure(request.id, failure, self._exception)

        # Keep the application's own error response, but replace a generic 500 page, which would hide the reason.
        is_error_page = status == 500 and self._exception is not None
        if status is not None and not succeeded and not is_error_page:
            return None
        contended = failure.kind in (ConflictError, SecondCallError)
        return text_reply(409 if contended else 500, failure.problem, self.receipts)

    async def _settle(self, succeeded: bool, watched: Branch | None) -> ReceiptsHeader:
        """Prepare, hold or roll back, and return the header that reports the result to the caller."""
        request, holder = self._request, self._holder
        own_ticket: Tickets = {}
        tickets = request.changed_tickets
        read_only = False
        prepared = False

        # There are three cases:
        # - A call in a hold leaves its branches open, and its response carries a new ticket.
        # - The OPTIONS request that ends a hold (``header.end``) prepares or rolls back the held branches. After a
        #   prepare, its response carries DONE in place of a ticket.
        # - A request without a hold prepares or rolls back its own branches.
        if request.hold and not request.header.end:
            step, tickets, read_only = await request.suspend(request.hold, succeeded)
            await request.close()  # release the connections that never ran a statement
            if step:
                own_ticket[holder.service_name] = f"{holder.name}.{step}"
        elif prepared := await request.vote(succeeded):
            await request.close()  # the agents settle the prepared branches
            if request.hold:
                own_ticket[holder.service_name] = DONE

        for clean_up in request.after_response:
            clean_up()

        if prepared and watched:
            self.callbacks_done = holder.spawn_callbacks(request.runtime, self._watch(watched))
        elif not prepared:  # if the request was held successfully, its callbacks have moved to the hold
            self.callbacks_done = holder.report_rollback(request.state, request.take_callbacks())

        # A database cannot prevent a lost update if the run reads in one branch and later writes in another. The caller
        # checks for this, so always tell it which databases are at risk (``protected_reads``). Also report whether a
        # database or service was unavailable.
        reads, unavailable = sorted(request.state.protected_reads), request.state.unavailable
        if failure := request.state.failure:
            return replace(failure.header, reads=reads, unavailable=unavailable)

        # A failed call in a hold counts as read-only: its writes are undone, but its branches stay open.
        keeps_work = succeeded or read_only
        confirms = confirms_level(request, keeps_work)
        if not keeps_work:
            return ReceiptsHeader("none", reads, unavailable=unavailable, serializable=confirms)

        receipts = request.all_receipts() if succeeded else []
        value = " ".join([str(len(receipts)), *receipts]) if receipts else "none"
        return ReceiptsHeader(
            value,
            reads,
            tickets=own_ticket | tickets,
            read_only=read_only,
            unavailable=unavailable,
            serializable=confirms,
        )

    async def _check_exception(self, status: int | None) -> None:
        """Fail the run if the framework has turned an exception into a success, and half-finished work would commit."""
        request = self._request
        if self._exception and not await request.end_and_ask_if_read_only():
            request.state.forbid(
                Problem(
                    "handler-failed",
                    f"the handler failed after a write or a callback: it raised {type(self._exception).__name__}, "
                    f"but an exception handler responded with status {status}: respond with a status of 400 or "
                    "more, or catch the exception in the handler if it is harmless",
                )
            )

    def _check_success(self, status: int | None) -> Branch | None:
        """Fail the run if committing is unsafe despite a successful response. Return the watched branch, if any."""
        request = self._request
        used = [branch for branch in request.branches if branch.connected]

        # If the handler was expected to write, but the library saw no statement or call, the handler may have used an
        # unwrapped pool or client. A run that has failed or timed out shows nothing, because it has closed its branches
        # and refused any later statements.
        has_no_work = not used and not request.called and status not in REDIRECTS_WITHOUT_EFFECT
        if has_no_work and self._expects_work and not request.state.failure and request.state.remaining() > 0:
            if has_wrapped.is_set():  # this may be legitimate, for example after a cache hit
                self._warn(NO_WORK, self.pattern, request.id)
            else:
                request.state.forbid(
                    Problem(
                        "not-wrapped",
                        "this service has not wrapped any database or HTTP client, so the handler's work may have "
                        "committed outside the transaction: use concordat.sqlalchemy.wrap, concordat.httpx.wrap or "
                        "concordat.requests.wrap",
                    )
                )

        if request.header.no_redirect and status in REDIRECTS:
            request.state.forbid(
                Problem(
                    "redirect",
                    "the handler responded with a redirect, which the caller's HTTP client could follow without "
                    "seeing its receipts: call the final URL, or turn off redirects in that client and add the "
                    "adapter described in docs/guides/java.md#redirects",
                )
            )

        # Callbacks need a branch whose outcome the service can poll.
        if not request.callbacks():
            return None
        hold = request.hold if not request.header.end else None
        # Only a prepared branch can be polled. In a hold, the watched branch is therefore chosen later, by the request
        # that prepares the hold.
        if hold and (hold.has_branches or any(branch.has_begun for branch in used)):
            return None
        if not used:
            request.state.forbid(
                Problem(
                    "wrong-context",
                    "a service learns the outcome from its database, but this request did not use a database: run a "
                    "statement, or move the callback or the background task to the caller",
                )
            )
            return None

        # The watched branch must be prepared. Prefer a branch that wrote, because a read-only one may be on a read
        # replica, which cannot prepare transactions.
        watched = next((branch for branch in used if branch.effects.sent_write), used[0])
        watched.watched = True
        return watched

    async def _watch(self, branch: Branch) -> None:
        """Poll a prepared branch until it is settled, and then run the callbacks."""
        request = self._request

        # A committed branch leaves a marker row, which is kept for at least MARKER_LIFE after the run's timeout.
        marker_ends = min(request.state.expires, request.hold.first.expires if request.hold else math.inf) + MARKER_LIFE
        backoff = Backoff(request.runtime, marker_ends, longest=1, factor=2)
        while await backoff.pause():
            try:
                outcome = await branch.run(branch.outcome)
            except Exception:
                logger.debug("transaction %s: cannot ask for the outcome", request.id, exc_info=True)
                continue

            # According to the database's clock, the marker's retention period has ended. This can happen before
            # ``marker_ends``, because our monotonic clock falls behind while this machine is suspended.
            if outcome == "expired":
                break

            # A missing marker proves a rollback only until ``marker_ends``, after which markers may be deleted.
            if outcome == "committed" or (outcome == "absent" and time.monotonic() < marker_ends):
                await request.run_callbacks(committed=outcome == "committed")
                return

        logger.warning(
            "transaction %s: the outcome is still unknown, so its callbacks are dropped [callback-failed]", request.id
        )


class RequestFromTest(IncomingRequest):
    """A request made by a test client in test mode. Its handler runs directly inside the test's run (L13).

    The handler shares the test's database transaction, so its work cannot be rolled back separately. If the request
    fails after writing or registering a callback, the whole run is therefore prevented from committing.
    """

    receipts = "none"

    def __init__(self, run: Request) -> None:
        self._request = run
        self._changes_before = self._count_changes()
        self._exception = None
        self._older_exception = sys.exc_info()[1]
        run.storage[IncomingRequest] = self

    def _count_changes(self) -> int:
        return self._request.state.write_statements + self._request.count_callbacks()

    @contextmanager
    def context(self) -> Iterator[None]:
        with Bound(self._request):
            yield

    def cancel(self) -> None:
        """Do nothing, because the run belongs to the test and outlives this request."""

    def end(self, status: int | None, headers: Headers = (), *, responds: bool = True) -> Reply | None:
        state, self._request.defers_durable_blocks = self._request.state, False
        has_failed = status is None or status >= 400 or self._exception is not None
        if has_failed and self._count_changes() > self._changes_before:
            problem = Problem(
                "test-request-failed",
                "a request failed after a write or a callback, and test mode cannot roll back a single request: let "
                "the transaction function fail too, or run this test against 'concordat dev'",
            )
            state.before_vote.append(lambda: state.forbid(problem))
        return text_reply(500, "the handler failed") if status is None else None

    async def aend(self, status: int | None, headers: Headers = (), *, responds: bool = True) -> Reply | None:
        return self.end(status, headers)


def current_incoming() -> IncomingRequest | None:
    request = current()
    return request.storage.get(IncomingRequest) if request else None


def report_exception(error: BaseException) -> None:
    """Report that the current request's handler raised an exception which the framework will catch.

    The handler's work is then incomplete. If the handler left anything to commit and the response is nevertheless
    successful, the run fails. Outside a transactional request, this function does nothing.
    """
    if (incoming := current_incoming()) and error is not incoming._older_exception:
        incoming._exception = error


def add_background_task(task: Callable[[], object]) -> None:
    """Defer a framework's background task until the global commit. The task may be async.

    Unlike an ``after_commit`` callback, the task belongs to the whole request, so a local rollback does not cancel it.
    """
    require_request("add_background_task").add_callback(task)


def must_send(headers: Headers, buffered_bytes: int) -> bool:
    """Return whether to stop buffering an incomplete response, because it exceeds 1 MiB or is an event stream.

    A missing Content-Length does not indicate a stream, because compression removes it from ordinary responses.
    """
    return buffered_bytes > _MAX_BUFFERED or any(
        name.lower() == "content-type" and value.startswith("text/event-stream") for name, value in headers
    )
