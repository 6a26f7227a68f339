"""The logic of an outgoing call that is common to all HTTP clients.

A call carries a signed transaction header, and the response header lists the service's work. *Receipts* identify
branches that the service has prepared. *Tickets* identify holds, which are branches that it keeps open for further
calls. If the call succeeds, both are added to the current request. If it fails, the receipts are discarded, so that the
call's writes never commit.

The library reports most problems with ``state.forbid``, which marks the run as rollback-only. The run then cannot
commit, even if the application catches the exception.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, cast
from urllib.parse import urlsplit

from ..hold.exchange import Answer, Exchange, Transmission, UndeliverableError, discard
from ..hold.remote_hold import RemoteHold, drop_and_continue
from ..runtime import Asyncio, Threads, drive
from ..wire.call_log import LoggedCall
from ..wire.destinations import Destinations, keeps_credentials
from ..wire.errors import ConflictError, MissingReceiptError, SecondCallError
from ..wire.failure import Failure
from ..wire.names import BUSY, DONE, Tickets
from ..wire.problem import Problem
from ..wire.response import ReceiptsHeader
from ..wire.signing import KEYS_VARIABLE
from .context import current, require_request
from .declined import note_dropped_write, note_omission
from .request import has_wrapped
from .serializable import check_confirmation, forbid_success

# These statuses mean that the request was not processed and must be sent to another URL, so the response needs no
# receipts. In contrast, a handler often sends 302 or 303 after writing to its database.
REDIRECTS_WITHOUT_EFFECT = (301, 307, 308)
REDIRECTS = (302, 303, *REDIRECTS_WITHOUT_EFFECT)

_current: ContextVar[OutgoingCall | None] = ContextVar("concordat_call", default=None)


def register_client() -> None:
    """Tell the library that the application has wrapped an HTTP client. Call this from your adapter.

    If a service has wrapped neither a database nor a client, the library assumes that it is misconfigured, and fails
    transactional requests that are expected to write.
    """
    has_wrapped.set()


@dataclass
class _Work:
    """The work that services report for one call. It is committed only if the application sees the call succeed."""

    receipts: list[str] = field(default_factory=list)
    tickets: Tickets = field(default_factory=dict)
    holds: list[RemoteHold] = field(default_factory=list)  # the holds that this call began
    wrote: bool = False


class OutgoingCall:
    """An HTTP call that the application makes in the active transaction, including any redirects.

    Use it as a context manager::

        with OutgoingCall() as call:
            response = call.send(method, url, headers, transmit, repeatable=True)

    Call ``send`` again for each redirect, and let the client's exceptions propagate out of the block. The constructor
    raises NoTransactionError outside a transaction. Like all of ``concordat.adapters``, this class is unstable.

    The call may go only to a host that cannot be public, or to one of the ``destinations``. If the client has a base
    URL, call ``check_destination`` first.
    """

    def __init__(self, destinations: Destinations | None = None) -> None:
        self._request = require_request("OutgoingCall")
        self._destinations = destinations or Destinations()
        self._base_url = ""
        self._work = _Work()
        # This call's entry in the request's call queue. The future completes when the call may be sent.
        self._queue_entry: Future[None] | None = None
        # The URL that responded with the redirect now being followed, if any.
        self._redirected_by: str | None = None
        # True once the service's writes have been added to the request, and are therefore due to commit.
        self._kept_writes = False

        # The application's open local transactions. If the service writes and one of them then rolls back, the run must
        # fail, because that rollback cannot undo the service's write. Transactions begun by other threads or tasks are
        # included, because an ORM session can move between them, as it does in a FastAPI dependency.
        self._scopes = list(self._request.open_scopes)

    def __enter__(self) -> OutgoingCall:
        with self._request.state.mutex:
            self._request.state.check()
            self._request.calls_in_progress += 1
        self._token = _current.set(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        _current.reset(self._token)
        self._finish(succeeded=kind is None)
        if kind:
            self._note_error(kind)

        with self._request.state.mutex:
            self._request.calls_in_progress -= 1

    def check_destination(self, url: str, base_url: str) -> None:
        """Fail the run if the call leaves the origin of its client's base URL for a host that is not a destination."""
        self._base_url = base_url
        if not self._request.in_test_mode and not self._destinations.allow(url, base_url):
            raise self._request.state.forbid(
                Problem(
                    "outside-base-url",
                    f"a call leaves its client's base URL for {urlsplit(url).scheme}://{_host_of(url)}, so it was not "
                    f"sent. {_advice_on_destination(url)}",
                )
            )

    @contextmanager
    def reading_body(self) -> Iterator[None]:
        """Wrap each read of a streamed response that happens after the call's ``with`` block has ended.

        If the read raises an exception and the service has written, the transaction can no longer commit.
        """
        try:
            yield
        except GeneratorExit:  # the application has stopped reading
            raise
        except BaseException as error:
            self._note_error(type(error))
            raise

    def _note_error(self, kind: type[BaseException]) -> None:
        """Fail the run if the call raised an exception after the service's writes were added to the transaction.

        The application believes that the call failed, and might repeat the write or continue as if it had not happened.
        """
        if self._kept_writes:
            self._request.state.forbid(
                Problem(
                    "failed-call-wrote",
                    "a service wrote data and responded with a success status, but the call then raised "
                    f"{kind.__name__}, perhaps while reading the body. That write cannot be undone separately: repeat "
                    "the whole transaction",
                )
            )

    @staticmethod
    def current() -> OutgoingCall | None:
        """Return the call whose ``with`` block encloses the running code, or None.

        This is useful if the client follows redirects in one layer and sends requests in a lower one.
        """
        call = _current.get()
        return call if call and call._request is current() else None

    @property
    def holding(self) -> bool:
        """Whether the transaction uses holds. If so, the adapter must buffer the request body in order to resend it."""
        return self._request.tickets is not None

    @property
    def redirected(self) -> bool:
        """Whether the last response was a redirect, so that the next ``send`` follows it."""
        return self._redirected_by is not None

    def send[R](
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        transmit: Callable[[Transmission], Answer[R]],
        *,
        repeatable: bool,
        is_connect_error: Callable[[Exception], bool] | None = None,
    ) -> R:
        """Send one HTTP request, and return the response to pass to the application.

        Args:
            method: The HTTP method, in upper case. It is included in the signature.
            url: The request's URL.
            headers: The request's headers. Any credentials in them are reused for the request that ends a hold.
            transmit: Sends the request once. It is called again if the request reaches the wrong replica or a busy one.
                It may also be called later, from another thread, to end a hold.
            repeatable: Whether ``transmit`` can be called more than once. Must be True if the run uses holds.
            is_connect_error: Returns whether an exception from ``transmit`` means that no connection was established.
                If the transaction has a hold, the request is then resent, because the load balancer may pick another
                replica.

        Raises:
            concordat.Error: The run had already failed, or this response made it fail.
        """
        exchange = Exchange(Threads(), method, url, headers, transmit, repeatable, is_connect_error)
        return cast(R, drive(self._send(exchange)))

    async def asend[R](
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        transmit: Callable[[Transmission], Awaitable[Answer[R]]],
        *,
        repeatable: bool,
        is_connect_error: Callable[[Exception], bool] | None = None,
    ) -> R:
        """The asyncio version of ``send``."""
        exchange = Exchange(Asyncio(), method, url, headers, transmit, repeatable, is_connect_error)
        return cast(R, await self._send(exchange))

    async def _send(self, exchange: Exchange) -> Any:
        """Send one HTTP request, record the work or the failure that the service reports, and return the response."""
        request = self._request
        request.state.check()
        if request.in_test_mode:
            return (await exchange.send_once(Transmission({}, request.state.remaining()))).response

        self._check_sendable(exchange)
        request.called = True
        tickets = await self._take_tickets(exchange)

        try:
            header = replace(request.header, tickets=tickets, end="")
            with request.call_log.record(_host_of(exchange.url)) as logged:
                answer, outcome = await exchange.send(request.state, header, request.state.expires)
                logged.note_response(answer.status, outcome)
        except UndeliverableError as error:
            request.state.check_failure()
            raise request.state.fail(error.failure) from None
        except Exception:  # there is no response
            request.state.unavailable = True
            raise

        # ``outcome`` is the parsed Concordat-Receipts header, or None if that header is missing or invalid.
        failure = self._reported_failure(exchange, answer, outcome, logged)
        failure = failure or self._receive(exchange, answer, outcome, tickets)
        if failure:
            logged.lacks_receipt = failure.kind is MissingReceiptError
            request.state.fail(failure)
        else:
            check_confirmation(request, exchange.target, answer.status, outcome)

        self._redirected_by = exchange.url if answer.status in REDIRECTS else None
        if not self.redirected:
            wrote = self._work.wrote
            self._finish(succeeded=answer.status < 400)
            if wrote:
                note_dropped_write(request, f"{exchange.method} {exchange.target}", answer.status)

        # Check for a possible lost update. If an earlier call read from a database and this call wrote to it in a
        # different branch, the write may have overwritten a change made between the two calls.
        failure = failure or request.check_protected_reads()
        if not failure:
            return answer.response

        # After a conflict, the application still receives the response. The failure is already recorded, so the run
        # will be rolled back regardless. Every other failure is raised.
        reason = outcome.reason if outcome else ""
        if failure.kind is ConflictError:
            failure.extend(f": {reason}" if reason else "")
            return answer.response

        # Read the body only for an error status. Other bodies explain nothing, and may be endless streams.
        body = await discard(answer, read=answer.status >= 400)
        explanation = reason or body
        if explanation and failure.kind is not SecondCallError:  # a second-call message already includes advice
            failure.extend(f": {explanation}")
        raise failure.error(request.id)

    def _check_sendable(self, exchange: Exchange) -> None:
        """Fail the run if the request cannot be signed, cannot be resent when necessary, or is unsafe to send."""
        forbid = self._request.state.forbid
        if not self._request.state.keys:
            raise forbid(
                Problem(
                    "no-signing-key",
                    "a call in a transaction needs a signing key: give the caller and its services the same "
                    f"{KEYS_VARIABLE}",
                )
            )

        if self.holding and not exchange.repeatable:
            raise forbid(
                Problem(
                    "holds-not-supported",
                    f"the call to {exchange.target} cannot hold transactions open, because its adapter cannot send it "
                    "again if it reaches the wrong replica: pass the body as bytes, or remove the hold "
                    "option",
                )
            )

        # A third party could use the signed header to make our services lock rows or undo held work.
        if self._redirected_by and not keeps_credentials(self._redirected_by, exchange.url):
            raise forbid(
                Problem(
                    "redirect",
                    f"a redirect leads to another origin, {exchange.target}, which must not receive the transaction's "
                    "signed header: call that URL directly, or in concordat.outside() if its work may commit "
                    "independently",
                )
            )

        # With a base URL, this is a second check: a hook or an authentication flow may have chosen another host since.
        url, allow = exchange.url, self._destinations.allow
        if not (self.redirected or allow(url, self._base_url) or allow(url)):
            raise forbid(
                Problem(
                    "destination-not-listed",
                    f"the host '{_host_of(url)}' is not in the client's destinations, so the call was not sent. "
                    f"{_advice_on_destination(url)}",
                )
            )

    async def _take_tickets(self, exchange: Exchange) -> Tickets | None:
        """Return the tickets to send with this call, or None if the request does not use holds.

        Each call must present the tickets that the previous call returned, so concurrent calls wait here and are sent
        one at a time (H2).
        """
        request = self._request
        if request.tickets is None:
            return None

        self._queue_entry = self._queue_entry or request.call_queue.join()
        while not self._queue_entry.done():
            await exchange.runtime.until(self._queue_entry, request.state.remaining())
            request.state.check()

        # An earlier call may have left an unwanted hold: the service wrote data and responded with a redirect, but the
        # request to the new URL failed. Roll that hold back first, because this call may need the rows that it has
        # locked.
        await drop_and_continue(request.state, request.unwanted_holds, exchange.runtime)
        request.state.check()
        return request.tickets | self._work.tickets

    def _reported_failure(
        self, exchange: Exchange, answer: Answer[Any], outcome: ReceiptsHeader | None, logged: LoggedCall
    ) -> Failure | None:
        """Return the failure that the service reported in its response header, if any."""
        # The service may have read from a database in a branch that has now ended. If the run later writes to that
        # database, it could overwrite a concurrent update. The header lists these databases, so record them for
        # ``Request.check_protected_reads``.
        if outcome:
            self._request.state.protected_reads.update(outcome.reads)
            note_omission(self._request, f"{exchange.method} {exchange.target}", answer.status, outcome)

        failure = exchange.failure(answer, outcome)
        if failure and failure.kind is SecondCallError:
            # The service could not begin a branch, because the run already has one in that database. The existing
            # branch may come from this very call, for example if a POST wrote data and then redirected to a GET.
            #
            # Record the receipts that the call has collected so far. If the caller has no receipt for the existing
            # branch, it assumes that a proxy duplicated the call, and retries the run. Here, a retry would only fail in
            # the same way.
            self._request.keep(self._work.receipts, {})
            failure.extend(f": {self._second_call_advice(logged, failure.participant)}")
            if self._work.wrote:
                failure.extend(
                    ". Alternatively, do not follow redirects after a write (requests: allow_redirects=False)"
                )
        return failure

    def _second_call_advice(self, second: LoggedCall, participant: str) -> str:
        """Return the advice for the error that occurs when a run opens two branches in one database.

        The best source is this request's log of calls, which may show which two calls collided. The next best is the
        service's own explanation, and the fallback is generic advice.
        """
        request = self._request
        advice = request.call_log.advice_after_second_call(
            second,
            participant,
            in_caller=request.is_caller,
            asked_to_hold=request.header.tickets is not None,
            used_pool=bool(request.schedulers),
        )
        if advice:
            return advice

        # A "leaf" is a service that made no calls and used at most one pool. If the service is not a leaf, or holds are
        # in use, the cause may be visible only from inside the service.
        service_knows_more = self.holding or not second.header.leaf
        if service_knows_more and second.header.reason:
            return second.header.reason
        return request.state.second_call_advice

    def _receive(
        self, exchange: Exchange, answer: Answer[Any], outcome: ReceiptsHeader | None, sent: Tickets | None
    ) -> Failure | None:
        """Add a response's receipts and tickets to the call's work. Return a failure if valid receipts are missing.

        ``sent`` contains the tickets that were sent with the request, and is None if it did not ask for a hold.
        """
        if answer.status >= 400:
            # Keep a read-only hold even after an error. For example, the caller may create a resource because a GET
            # returned 404. The read and the later write must then share one database transaction.
            if outcome and outcome.read_only and sent is not None and _are_usable(outcome.tickets, sent):
                self._add_tickets(exchange, outcome.tickets, sent)
            return None
        if not outcome and answer.status in REDIRECTS_WITHOUT_EFFECT:
            return None

        receipts = outcome.receipts(self._request.header) if outcome else None
        if not outcome or receipts is None or not _are_usable(outcome.tickets, sent):
            return Failure(
                MissingReceiptError,
                Problem(
                    "missing-receipt",
                    "the response has no valid Concordat-Receipts header, so the service's work may have committed "
                    f"outside the transaction ({exchange.target} responded with status {answer.status}): add the "
                    "middleware to that service, bypass any cache for requests with the Concordat-Transaction header, "
                    "or make the call in concordat.outside() if its work may commit independently",
                ),
            )

        self._work.receipts += receipts
        self._work.wrote |= outcome.has_writes
        self._add_tickets(exchange, outcome.tickets, sent or {})
        return None

    def _add_tickets(self, exchange: Exchange, tickets: Tickets, sent: Tickets) -> None:
        # The responding service lists its own ticket first. If the request carried no ticket for that service, this
        # call has begun a new hold, which this process must later prepare or roll back. The remaining tickets come from
        # services further downstream. The responding service is responsible for ending those holds.
        first = next(iter(tickets), None)
        if first and first not in sent:
            self._work.holds.append(RemoteHold(first, tickets[first], exchange))
        self._work.tickets |= tickets

    def _finish(self, succeeded: bool) -> None:
        """Hand the call's work over to the request, and let the next queued call proceed."""
        request = self._request
        work, self._work = self._work, _Work()

        with request.state.mutex:
            # A service wrote and redirected, but the request to the new URL failed. The application sees a failed call,
            # so discard the receipts and schedule the holds for rollback.
            if work.wrote and not succeeded:
                request.unwanted_holds += work.holds
                if request.header.serializable:
                    forbid_success(
                        request,
                        "the call failed after a redirect, so the reads of its first request will not be validated. "
                        "Raise an error, or do not follow the redirect",
                    )
            else:
                request.keep(work.receipts, work.tickets)
                request.begun_holds += work.holds
                if work.wrote:
                    request.note_remote_write(self._scopes)
                    self._kept_writes = True

        if self._queue_entry:
            request.call_queue.leave(self._queue_entry)
            self._queue_entry = None


def _are_usable(returned: Tickets, sent: Tickets | None) -> bool:
    """Return whether the tickets that a call returned can later be exchanged for receipts.

    Tickets are valid only if the call asked for holds, and each must identify a step of an open hold. In particular,
    the special ticket DONE, which means "already prepared", is rejected. Otherwise, a service could falsely report that
    another service's work had been prepared.
    """
    if sent is None:
        return not returned
    return all({ticket, sent.get(name)}.isdisjoint({BUSY, DONE}) for name, ticket in returned.items())


def _host_of(url: str) -> str:
    """Return the host and port, without the user info, which may be secret."""
    return urlsplit(url).netloc.rpartition("@")[2]


def _advice_on_destination(url: str) -> str:
    return (
        f'If it is your own service, name it, as in wrap(client, destinations=["{_host_of(url)}"]). A third party must '
        "not get the transaction's signed header: if its work may commit independently, make the call in "
        "concordat.outside()"
    )
