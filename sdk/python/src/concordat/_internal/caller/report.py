"""The diagnostics that ``concordat tx list``, the console and the trace span show for a transaction (L14).

A report gives the transaction's name, duration, number of retries and most recent failure. It normally travels with the
commit request. A transaction that rolls back before requesting a commit sends its report separately. That report, and
that of a slow transaction, also has the most recent calls and says where the time went.
"""

import time

from ..branch.scope import RunState
from ..cluster.client import Cluster
from ..cluster.nodes import Json
from ..wire.call_log import CallLog, LoggedCall
from ..wire.errors import AbortedError, AlreadyCommittedError, UnknownOutcomeError
from .counts import MAX_NAME, Unreported
from .run import Attempts

_MAX_CALLS = 16
_SLOW = 1.0  # seconds


def _format(seconds: float) -> str:
    return f"{seconds:.3f}s"


def _describe(call: LoggedCall) -> Json:
    receipt = {"receipt": call.receipt_problem} if call.receipt_problem else {}
    return {"service": call.service, "status": call.status, "duration": _format(call.seconds), **receipt}


class Report:
    """Collects the diagnostics for one transaction, across all its runs."""

    def __init__(self, cluster: Cluster, attempts: Attempts, unreported: Unreported) -> None:
        self._cluster = cluster
        self._attempts = attempts
        self._unreported = unreported
        self._last_failure: Json = {}

        # The id and the outgoing calls of the most recent run.
        self.last_id = ""
        self._last_calls = CallLog()
        self._first_run = self._last_run = 0.0  # when they began
        self.was_raised_by_function = False  # the final exception came from the application's function
        self.is_logged = False  # the cluster may have logged a decision for the last run

    def note_run(self, id: str, calls: CallLog) -> None:
        """Record that a run begins."""
        self._last_run = time.monotonic()
        if not self.last_id:
            self._first_run = self._last_run
        self.last_id, self._last_calls, self.is_logged = id, calls, False

    def body(self) -> Json:
        return {
            "name": self._attempts.options.name[-MAX_NAME:],
            "duration": _format(time.monotonic() - self._attempts.started),
            "retries": self._attempts.retries,
            **self._last_failure,
        }

    def body_to_send(self, *, rolled_back: bool = False) -> Json:
        """Return the report for a request that is about to be sent. It takes the client's unreported counts."""
        is_slow = time.monotonic() - self._attempts.started >= _SLOW
        details = self._details() if rolled_back or is_slow else {}
        return self.body() | details | self._unreported.take()

    def _details(self) -> Json:
        calls = self._last_calls.calls
        listed = [_describe(call) for call in calls[-_MAX_CALLS:]]
        timing = {
            "waited": _format(self._first_run - self._attempts.started),
            "last_run": _format(time.monotonic() - self._last_run),
            "in_calls": _format(self._last_calls.seconds_in_calls()),
        }
        return {"calls": listed, "omitted_calls": len(calls) - len(listed), "timing": timing}

    def note_failure(self, kind: str, error_name: str, participant: str = "") -> None:
        """Record a failure. ``error_name`` is empty unless a library's error is behind it."""
        fields = {"failure": kind, "error_name": error_name, "participant": participant}
        self._last_failure = {field: value for field, value in fields.items() if value}

    def note_unexplained_failure(self, state: RunState, kind: str, error_name: str, participant: str = "") -> None:
        """Record APPLICATION_ERROR or ROLLBACK_ONLY, unless an outage or invalid SQL explains the failure."""
        if state.unavailable:
            self.note_failure("UNAVAILABLE", error_name, participant)
        elif state.invalid_sql:
            self.note_failure("INVALID_SQL", error_name, state.invalid_sql.participant)
        else:
            self.note_failure(kind, error_name, participant)

    def count_success(self) -> None:
        """Record that the transaction has succeeded without a Submit."""
        self._unreported.successes.add(self._attempts.options.name)

    async def send_rollback(self, error: BaseException) -> None:
        """Report a rollback that the cluster has not logged, so that ``tx list`` and the console can show it."""
        # These errors normally need no report: either the cluster already knows the outcome, or the transaction may
        # have committed. If the application's function raised the error, however, it refers to some other transaction,
        # and this transaction did roll back.
        has_other_outcome = isinstance(error, AbortedError | AlreadyCommittedError | UnknownOutcomeError)
        is_unlogged_rollback = self.last_id and not self.is_logged and not self._attempts.requested_commit
        if not is_unlogged_rollback or (has_other_outcome and not self.was_raised_by_function):
            return

        cancelled = not isinstance(error, Exception)
        if cancelled:
            self.note_failure("CANCELED", "cancelled")

        sending = self._cluster.report(self._attempts.runtime, self.last_id, self.body_to_send(rolled_back=True))

        # To avoid delaying a cancellation, send the report in the background.
        if cancelled:
            self._attempts.runtime.spawn(sending)
        else:
            await sending
