"""The errors that the application sees."""

from __future__ import annotations

# Ends every error that a background job can get.
JOB_ADVICE = (
    "For a background job, use concordat.after_commit or a job queue in the database, because the request's rows are "
    "not visible before the commit; only the queue survives a crash (see docs/guides/job-queues.md). Use "
    "concordat.outside() only for work that needs none of those rows and may commit alone"
)


class Error(Exception):
    """The base class of this library's errors. ``id`` is that of the transaction, if there is one.

    The cause and remedy of each message are in
    https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md.
    """

    def __init__(self, message: str, id: str | None = None) -> None:
        super().__init__(message)
        self.id = id


class ConflictError(Error):
    """A lock timeout, a deadlock, a serialization failure, a lost hold, or a run that the cluster has refused.

    A caller gets this when no retry is left.
    """


class SecondCallError(Error):
    """The run has a branch in that database already, whose work a second one could not see. It is rolled back."""


class MissingReceiptError(Error):
    """A call succeeded without valid receipts, so its work may have been committed alone. The rest is rolled back."""


class RollbackOnlyError(Error):
    """Something forbids the commit, and the run is rolled back. The message says what."""


class RunTimeoutError(Error, TimeoutError):
    """The run has exceeded its timeout or the caller's deadline. It is rolled back."""


class NoTransactionError(Error):
    """The work requires a transaction and has none, or the request has ended."""


class AlreadyCommittedError(Error):
    """Another call has committed the chosen id."""


class UnknownOutcomeError(Error):
    """The transaction commits or rolls back completely, and ``Client.get(error.id)`` tells which.

    That holds if ``reason`` is empty. If it starts with HEURISTIC, a branch was lost or settled by hand: the work may
    be done in part, and an operator must check the data. If it is ONE_PHASE, the answer to a one-phase commit was lost:
    the cluster has no record, so only the data tell.
    """

    def __init__(self, message: str, id: str | None = None, reason: str = "") -> None:
        super().__init__(message, id)
        self.reason = reason


class AbortedError(Error):
    """The cluster logged ABORT, with a ``code`` and the ``participant`` that caused it, if any."""

    def __init__(self, message: str, id: str | None = None, code: str = "", participant: str = "") -> None:
        super().__init__(message, id)
        self.code = code
        self.participant = participant


class ClusterError(Error):
    """A node has refused or none has answered, and nothing was committed. ``reason`` and ``details`` are the node's."""

    def __init__(self, message: str, id: str | None = None, details: dict[str, str] | None = None) -> None:
        super().__init__(message, id)
        self.details = details or {}
        self.reason = self.details.get("reason", "")
