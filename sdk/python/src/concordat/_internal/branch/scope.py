"""Run state that is shared between a request and its branches.

A *run* is one execution of the caller's transaction function, and a *request* is the work done in that run by one
handler or by the function itself. Raising an exception is not enough to stop a run from committing, because the
application may catch it. Every failure is therefore also recorded here, where the library checks for it before doing
further work and before the request *votes* (gives its final answer on whether it can commit).
"""

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ..runtime import Runtime
from ..wire.errors import JOB_ADVICE, Error, NoTransactionError, RollbackOnlyError, RunTimeoutError
from ..wire.failure import Failure
from ..wire.problem import Problem
from ..wire.signing import TransactionHeader
from .isolation import Isolation


@dataclass
class InvalidSql:
    """A statement that the database rejected as invalid. Its branch fills in the participant after the rollback."""

    participant: str = ""


class RunState:
    """A run's parameters and failure status, as seen by one request. Durations are in seconds.

    The request creates this object and passes it down, so that branches, local transactions and holds do not depend on
    the request itself.
    """

    def __init__(
        self, runtime: Runtime, header: TransactionHeader, keys: Sequence[str], isolation: Isolation | None, limit: str
    ) -> None:
        """Initialize the state. ``limit`` is the text that completes the message "the run took longer than ..."."""
        self.runtime = runtime
        self.header = header
        self.id = header.id
        self.run = header.run
        self.keys = keys
        self.isolation = isolation
        # True if the application declared that this work shares no rows with the run's other branches in the database.
        self.independent = False
        self.read_waits = True  # the option of the route or transaction
        self.has_safe_method = False  # the request is a GET or HEAD
        # The advice to give if the run tries to open a second branch in the same database.
        self.second_call_advice = ""
        # True for the caller's transaction function, and False for a handler in a service.
        self.in_caller = False
        # Whether to record the databases that this request read, so that the run can avoid lost updates (see
        # ``protected_reads`` below). This matters only if the run may still write after the request ends.
        self.reports_reads = False
        self.expires = time.monotonic() + header.timeout_ms / 1000
        self.timeout = Failure(RunTimeoutError, Problem("transaction-timeout", f"the run took longer than {limit}"))
        self.mutex = threading.RLock()  # never held while waiting

        self.has_begun_branch = False
        self.write_statements = 0  # the number of statements that looked like writes
        self.is_surveyed = False  # whether to record the application's line for each write
        # True if a branch has so many subtransactions (savepoints that contain writes) that PostgreSQL may slow down.
        # The library then logs a warning.
        self.has_many_subtransactions = False
        # The databases that this run must no longer write to. Each was read at an isolation level that prevents lost
        # updates, in a branch that has since ended. A write in a new branch could overwrite a concurrent update without
        # the database noticing (L3).
        self.protected_reads: set[str] = set()
        self.before_vote: list[Callable[[], object]] = []  # final checks, run only if the request would succeed

        self.failure: Failure | None = None
        self._failed_in_nested_function = False
        # True if a database or service was unavailable. If the run then fails, the diagnostic report to the cluster
        # gives an outage as the cause.
        self.unavailable = False
        # Set if the application's last statement was invalid. This too affects only the report.
        self.invalid_sql: InvalidSql | None = None
        # True if the request waited long for a connection, whether or not it got one.
        self.slow_pool = False
        self.ended = False  # the request accepts no more work
        self.voted = False  # ``failure`` can no longer change

    @property
    def connection_timeout(self) -> float:
        """The number of seconds to wait for a pooled connection, or for a branch's connection to become free."""
        return max(1, self.header.lock_timeout_ms / 1000)

    def remaining(self) -> float:
        return self.expires - time.monotonic()

    def fail(self, failure: Failure) -> Error:
        """Record a failure unless an earlier one is at least as severe. Return the exception to raise."""
        with self.mutex:
            if not self.voted and (not self.failure or failure.severity > self.failure.severity):
                self.failure = failure
        return failure.error(self.id)

    def forbid(self, problem: Problem, cause: BaseException | None = None) -> Error:
        """Mark the run as rollback-only, and return the exception to raise.

        An earlier failure takes precedence, because it may be the root cause, and may be a conflict that can be
        retried.
        """
        with self.mutex:
            return self.fail(self.failure or Failure(RollbackOnlyError, problem, cause))

    def nested_function_failed(self, raised: BaseException) -> None:
        """Mark the run as rollback-only, in case the outer function swallows the nested function's exception."""
        with self.mutex:
            if self.may_commit():
                self._failed_in_nested_function = True
                self.forbid(Problem("rolled-back-by-code", f"a nested transaction function failed: {raised!r}"), raised)

    def failure_overrides(self, raised: BaseException) -> bool:
        """Return whether to raise the run's failure in place of the transaction function's own exception.

        The recorded failure is usually the root cause, as when an ORM has wrapped a deadlock error. The application's
        exception is kept in two cases:

        - The run failed only because a nested function raised an exception.
        - The exception does not derive from Exception. Examples are CancelledError and SystemExit.
        """
        return self.failure is not None and not self._failed_in_nested_function and isinstance(raised, Exception)

    def check(self) -> None:
        """Raise if the request has ended, or if the run has failed or timed out."""
        if self.ended:
            raise NoTransactionError(
                Problem(
                    "request-ended",
                    "the request has ended, or has begun to stream its response: do this work earlier. "
                    f"{JOB_ADVICE}, in a new session",
                ),
                self.id,
            )
        self.check_failure()

    def check_failure(self) -> None:
        if self.failure:
            raise self.failure.for_later_work().error(self.id)
        if self.remaining() <= 0:
            raise self.fail(self.timeout)

    def may_commit(self) -> bool:
        if not self.failure and self.remaining() <= 0:
            self.fail(self.timeout)
        return not self.failure
