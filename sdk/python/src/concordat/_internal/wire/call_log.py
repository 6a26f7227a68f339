"""Records a request's outgoing calls, for the diagnostic report after a rollback (L14) and for error messages.

A SecondCallError means that a run used the same database in two separate database transactions (L3). The remedy depends
on the cause. Two calls to one service need the ``hold`` option, which makes them share a transaction. That does not
help if two services share a database, or if a proxy repeated a call. The log often shows which case applies.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from .failure import INDEPENDENT_CALLS, ONLY_HOLD, REPEATED, REPEATED_OR_SHARED, SAME_DATABASE
from .response import ReceiptsHeader
from .service_names import note_service_name, service_at

_NO_HEADER = ReceiptsHeader("")


class LoggedCall:
    """One request to a service."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.status = 0  # 0 until a response arrives
        self.header = _NO_HEADER
        self.lacks_receipt = False  # the call has failed the run with MissingReceiptError
        self.begun = time.monotonic()
        self.ended: float | None = None

    def note_response(self, status: int, header: ReceiptsHeader | None) -> None:
        self.status, self.header = status, header or _NO_HEADER
        note_service_name(self.host, self.header.service)

    @property
    def service(self) -> str:
        """The name in the response, or else the host. Without a response, the name from earlier ones is preferred."""
        if self.status == 0 or self.lost_response:
            return service_at(self.host)
        return self.header.service or self.host

    @property
    def seconds(self) -> float:
        return (self.ended or time.monotonic()) - self.begun

    @property
    def receipt_problem(self) -> str:
        """Whether the service itself or one downstream of it returned no receipt, as a report names that, or ""."""
        if not self.lacks_receipt:
            return ""
        return "MISSING_DOWNSTREAM" if self.header.value.startswith("failed ") else "MISSING"

    @property
    def lost_response(self) -> bool:
        """Whether the response was lost, so that the service may have done work without the sender's knowledge."""
        return self.ended is not None and self.header is _NO_HEADER and self.status in (0, 502, 503, 504)

    @property
    def may_hide_branch(self) -> bool:
        """Whether the call may have left a branch in a database that its response does not mention.

        That is ruled out only if the service keeps no transaction open and is a *leaf*: it called no other service, and
        used at most one pool.
        """
        return not self.header.leaf or bool(self.header.tickets)

    def has_used(self, participant: str) -> bool:
        """Return whether the response says that the call prepared a branch in this database, or read from it."""
        return f" {participant}=" in self.header.value or participant in self.header.reads


class CallLog:
    """The outgoing calls of one request. The log is purely diagnostic, and never affects a transaction's outcome."""

    def __init__(self) -> None:
        self.calls: list[LoggedCall] = []  # ordered by start time

    @contextmanager
    def record(self, host: str) -> Iterator[LoggedCall]:
        call = LoggedCall(host)
        self.calls.append(call)
        try:
            yield call
        finally:
            call.ended = time.monotonic()

    def seconds_in_calls(self) -> float:
        """Return for how long at least one call was in progress."""
        total, covered = 0.0, float("-inf")
        for call in self.calls:
            ended = call.begun + call.seconds
            total += max(ended - max(covered, call.begun), 0)
            covered = max(covered, ended)
        return total

    def advice_after_timeout(self, timeout: float) -> str:
        """Name the service if one call used up most of the run's ``timeout``, in seconds. Otherwise, return ""."""
        slow = next((call for call in self.calls if call.seconds > timeout / 2), None)
        return f"most of that time was spent in a call to {slow.service}, so check that service first" if slow else ""

    def advice_after_second_call(
        self, second: LoggedCall, participant: str, *, in_caller: bool, asked_to_hold: bool, used_pool: bool
    ) -> str:
        """Return advice for a call (``second``) that found the run already using the database ``participant``.

        Return "" if the log does not reveal the cause. The keyword arguments describe the request that made the call:
        whether it is the caller's function, whether holds are enabled, and whether it has used a database itself.
        """
        others = [call for call in self.calls if call is not second]

        if first := next((call for call in others if call.has_used(participant)), None):
            # If a hold was requested, only the service knows why it did not use one.
            return "" if asked_to_hold else _advice_for_pair(first.header, second.header)

        # An earlier call to the same host got no response, so this call is probably the HTTP client's retry.
        if any(call.host == second.host and call.lost_response for call in others):
            return REPEATED

        # No other call in the log reports using the database, so this call may have been delivered twice. Suggest that
        # only if the log covers the whole run, which requires all of the following:
        # - This request is the caller.
        # - All its other calls have finished.
        # - The failing service is a leaf: it made no calls, and used at most one pool.
        #
        # Even then, the existing branch may belong to the caller itself, or to a call that did not report it. If either
        # is possible, the advice also mentions a shared database.
        sees_whole_run = in_caller and second.header.leaf and all(call.ended for call in others)
        if not sees_whole_run:
            return ""
        return REPEATED_OR_SHARED if used_pool or any(call.may_hide_branch for call in others) else REPEATED

    def advice_after_protected_read(self, participant: str) -> str:
        """Return advice for a run that read in one database transaction and wrote in another, risking a lost update."""
        headers = [call.header for call in self.calls if call.has_used(participant)]
        if len(headers) < 2:  # this request did the read or the write itself
            return SAME_DATABASE
        return _advice_for_pair(headers[0], headers[-1])


def _advice_for_pair(first: ReceiptsHeader, second: ReceiptsHeader) -> str:
    """Return advice for two calls that used the same database.

    Suppose that the calls went to two different services, A and B. If neither service made calls of its own, A and B
    must share the database. Otherwise both may have called a third service that uses the database, in which case a hold
    solves the problem.
    """
    if first.leaf and second.leaf and first.service != second.service:
        return (
            f"the services {first.service} and {second.service} use the same database, and they cannot share a "
            f"database transaction, even with a hold: {INDEPENDENT_CALLS}"
        )
    return ONLY_HOLD
