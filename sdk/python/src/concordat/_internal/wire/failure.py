"""The reasons why a run cannot commit, and how they are reported to the caller and to the cluster.

A Failure is recorded where the problem occurs. It can then become an exception for the application, a response header
for the caller, or a code in the report to the cluster. If a run fails in several ways, the most severe failure wins, so
that a permanent problem is not retried as if it were a transient conflict.
"""

from dataclasses import dataclass
from typing import Final

from .errors import ConflictError, Error, MissingReceiptError, RollbackOnlyError, RunTimeoutError, SecondCallError
from .problem import Problem, routine_error_name
from .response import ReceiptsHeader

LOCK_TIMEOUT: Final = "lock-timeout"
DEADLOCK: Final = "deadlock"
EXHAUSTED: Final = "exhausted"
CONNECTION_LOST: Final = "connection-lost"  # a kind of conflict, and the name of any error about a lost session
INTERRUPTED: Final = "interrupted"
SLOW_STATEMENT: Final = "slow-statement"  # the name of a lock timeout that an error handler may have hidden

# Advice for SecondCallError, which means that a run tried to open a second branch in the same database. If both calls
# go to one service, the remedy is a hold, which keeps one branch open across the calls. Otherwise the application can
# declare the branches "independent", promising that they share no rows.
INDEPENDENT_CALLS: Final = (
    "let one of them do the work. Independent branches block on each other's locks, cannot see each other's writes, "
    "and can lose updates; declare both independent only if they share no rows and the transaction is not "
    "serializable, using the route's independent option (independent=True; in a caller, call concordat.independent() "
    "first)"
)
SAME_DATABASE: Final = (
    "two services, or a service and the caller, use the same database, and they cannot share a database transaction, "
    f"even with a hold: {INDEPENDENT_CALLS}"
)
# For two calls that may or may not have reached the same service.
HOLD_OR_INDEPENDENT: Final = (
    "if both calls go to one service, set the hold option on the caller's transaction (hold=True); every service in "
    "the call chain must allow holds. If two services, or a service and the caller, use the same database, a hold does "
    f"not help: {INDEPENDENT_CALLS}"
)
# For two calls that reach the same service.
ONLY_HOLD: Final = (
    "set the hold option on the caller's transaction (hold=True), so that a service runs all its calls in one database "
    "transaction; every service in the call chain must allow holds"
)
# For a single call that was delivered twice.
REPEATED: Final = (
    "a client or proxy repeated a call that was already being served: give that call a longer timeout, or turn off its "
    "retries"
)
REPEATED_OR_SHARED: Final = (
    "if only this service uses that database, a client or proxy repeated a call: give it a longer timeout. If another "
    f"service or the caller uses the same database: {INDEPENDENT_CALLS}"
)
TWO_ENGINES = (
    "if this request reaches the database through two engines or aliases, such as a sync and an async one, use only one"
)

# The kinds of failure, from least to most severe. Each maps to its name in a service's response header and its name in
# the caller's report to the cluster.
_FAILURES: dict[type[Error], tuple[str, str]] = {
    ConflictError: ("conflict", "OTHER_CONFLICT"),
    SecondCallError: ("second-call", "SECOND_CALL"),
    MissingReceiptError: ("missing-receipt", "MISSING_RECEIPT"),
    RunTimeoutError: ("rollback-only", "RUN_TIMEOUT"),
    RollbackOnlyError: ("rollback-only", "ROLLBACK_ONLY"),
}
# Maps the name of each kind of conflict in a response header to its name in the report.
CONFLICT_KINDS: Final = {
    LOCK_TIMEOUT: "LOCK_TIMEOUT",
    DEADLOCK: "DEADLOCK",
    "serialization": "SERIALIZATION_FAILURE",
    "lost-hold": "LOST_HOLD",
    EXHAUSTED: "EXHAUSTED",
    CONNECTION_LOST: "UNAVAILABLE",
    INTERRUPTED: "DATABASE_INTERRUPTED",
}
_CONFLICT_NAMES: Final = {
    LOCK_TIMEOUT: "lock-timeout",
    DEADLOCK: "deadlock",
    "serialization": "serialization-failure",
    "lost-hold": "hold-lost",
    EXHAUSTED: "pool-exhausted",
    CONNECTION_LOST: "connection-lost",
    INTERRUPTED: "database-interrupted",
}


@dataclass
class Failure:
    """The reason why a run cannot commit."""

    kind: type[Error]
    problem: Problem
    cause: BaseException | None = None
    conflict: str = ""  # one of CONFLICT_KINDS, if known
    participant: str = ""  # where the failure occurred, if known

    def __post_init__(self) -> None:
        own_name = self.problem.name
        self.adopt_name(name_of(self.cause))
        if self.conflict == "lost-hold":  # the remedy does not depend on the cause
            self.adopt_name(own_name)

    def adopt_name(self, name: str) -> None:
        """Take the name of an underlying error, if it has one."""
        self.problem = self.problem.renamed(name)

    def extend(self, text: str) -> None:
        self.problem = self.problem.extended(text)

    @property
    def is_lock_conflict(self) -> bool:
        return self.conflict in (LOCK_TIMEOUT, DEADLOCK)

    @property
    def severity(self) -> tuple[int, bool]:
        """A key that orders failures by severity.

        A lock timeout or deadlock outranks other conflicts, because it decides the wait policy of later runs.
        """
        return list(_FAILURES).index(self.kind), self.is_lock_conflict

    @property
    def header(self) -> ReceiptsHeader:
        """The response header with which a service reports this failure to its caller."""
        detail = self.participant if self.kind is SecondCallError else self.conflict
        value = f"failed {_FAILURES[self.kind][0]} {detail}".rstrip()
        return ReceiptsHeader(
            value, participant=self.participant, reason=self.problem.message, error_name=self.problem.name
        )

    @property
    def reported_kind(self) -> str:
        return CONFLICT_KINDS.get(self.conflict, _FAILURES[self.kind][1])

    def for_later_work(self) -> Failure:
        """Return the failure to raise when the application attempts more work in the failed run.

        For a conflict, the original database error is omitted. Some handlers retry their local transaction whenever
        they see a serialization failure. Because no retry can succeed in a failed run, they would loop forever if they
        kept receiving that error.
        """
        if self.kind is not ConflictError or not self.cause:
            return self
        message = (
            "this run already failed because of an earlier conflict: let this error propagate, so that the caller can "
            "retry the whole transaction"
        )
        return Failure(ConflictError, Problem(self.problem.name, message))

    def error(self, id: str) -> Error:
        error = self.kind(self.problem, id)
        if self.cause:
            error.__cause__ = self.cause
        return error


def name_of(error: BaseException | None) -> str:
    """Return the name of an error of the library or of a SQL routine. Any other error has none, whatever its text."""
    if isinstance(error, Error):
        return error.error_name
    return routine_error_name(error) if error else ""


def conflict(kind: str, message: str, cause: BaseException | None = None) -> Failure:
    """Return a conflict that is named after its kind, which is one of CONFLICT_KINDS or empty."""
    return Failure(ConflictError, Problem(_CONFLICT_NAMES.get(kind, "conflict"), message), cause, kind)


def lost_hold(message: str, cause: BaseException | None = None) -> Failure:
    """Return the retryable failure for a service that no longer has the open transaction from earlier calls."""
    return conflict("lost-hold", f"a service lost its hold on the transaction's earlier calls: {message}", cause)


def ended_wait(id: str, reported_kind: object, participant: str) -> Failure | None:
    """Return the failure of a run whose waiting session an agent has ended, given the cause that the cluster knows."""
    where = f" in {participant}" if participant else ""
    if reported_kind == CONFLICT_KINDS[DEADLOCK]:
        failure = conflict(DEADLOCK, f"the run was the victim of a deadlock{where}: see `concordat tx explain {id}`")
    elif reported_kind == CONFLICT_KINDS[LOCK_TIMEOUT]:
        failure = conflict(LOCK_TIMEOUT, f"the run waited too long for a lock{where}")
    else:
        return None
    failure.participant = participant
    return failure
