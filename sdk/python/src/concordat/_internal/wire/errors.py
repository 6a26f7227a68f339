"""The exceptions that the library raises to the application."""

from collections.abc import Callable

from .problem import Problem, problem_of

# Appended to every error message that a background job can receive.
JOB_ADVICE = (
    "For a background job, use concordat.after_commit or a job queue in the database, because the request's rows are "
    "not visible before the commit; only the queue survives a crash (see docs/guides/job-queues.md). Use "
    "concordat.outside() only for work that needs none of those rows and may commit independently"
)

# Called with each new error. Only a survey in test mode has an observer.
observers: set[Callable[[Error], object]] = set()


class Error(Exception):
    """The base class of the library's exceptions. ``id`` is the transaction id, or None if there is no transaction.

    For the cause of each error and how to fix it, look up its ``error_name`` in
    https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md.
    """

    def __init__(self, message: str, id: str | None = None, *, name: str = "") -> None:
        super().__init__(Problem(name, message) if name else message)
        self.id = id
        for observe in observers:
            observe(self)

    @property
    def error_name(self) -> str:
        """The stable name of the error, such as "second-call". The message ends with it, in brackets."""
        return problem_of(self).name


class ConflictError(Error):
    """The transaction was rolled back because of a conflict, and may succeed if retried.

    A conflict is a lock timeout, a deadlock, a serialization failure, a lost connection, a database under maintenance,
    or an exhausted resource such as a connection pool. It also occurs if a service loses the work that it kept open
    between calls, or if the cluster refuses the transaction, for example after a database failover. The caller receives
    this error once it cannot retry any more.
    """


class OverloadedError(Error):
    """The function was never called, because too many transactions with its name are waiting for an exhausted resource.

    A server should respond with status 503. This error does not say whether an earlier call has committed an id that
    the application chose.
    """


class SecondCallError(Error):
    """The transaction tried to open a second branch in the same database, and is rolled back.

    The second branch would not have seen the first branch's writes.
    """


class MissingReceiptError(Error):
    """A call succeeded without returning valid receipts, so its work may have committed outside the transaction.

    The rest of the transaction is rolled back.
    """


class RollbackOnlyError(Error):
    """The transaction is not allowed to commit, and is rolled back. The message gives the reason."""


class RunTimeoutError(Error, TimeoutError):
    """The run exceeded its timeout or the caller's deadline, and is rolled back."""


class NoTransactionError(Error):
    """The operation requires a transaction, but none is active or the request has already ended."""


class AlreadyCommittedError(Error):
    """A transaction with the same id (the idempotency key) has already committed."""


class UnknownOutcomeError(Error):
    """The caller could not determine whether the transaction committed.

    What to do next depends on ``reason``:

    - Empty: the transaction still commits or rolls back atomically. Call ``Client.get(error.id)`` for the outcome.
    - Starts with HEURISTIC: a branch was lost or settled by hand. The transaction may have committed only in part, and
      an operator must check the data.
    - ONE_PHASE: the response to a one-phase commit was lost. The cluster has no record of the transaction, so check the
      data to see whether it committed.
    """

    def __init__(self, message: str, id: str | None = None, reason: str = "") -> None:
        super().__init__(message, id)
        self.reason = reason


class AbortedError(Error):
    """The cluster decided to abort. ``code`` says why, and ``participant`` names any participant responsible."""

    def __init__(self, message: str, id: str | None = None, code: str = "", participant: str = "") -> None:
        super().__init__(message, id)
        self.code = code
        self.participant = participant


class ClusterError(Error):
    """A node rejected the request, or no node responded. This call committed nothing.

    The error does not say whether an earlier call has committed an id that the application chose. ``reason`` and
    ``details`` come from the node's error response, if there was one. In an outage, the reason is NO_LEADER.
    """

    def __init__(self, message: str, id: str | None = None, details: dict[str, str] | None = None) -> None:
        super().__init__(message, id)
        self.details = details or {}
        self.reason = self.details.get("reason", "")
