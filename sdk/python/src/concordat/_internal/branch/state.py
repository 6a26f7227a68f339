"""All that a branch knows about the run for which it works."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from ..runtime import Runtime
from ..wire.errors import JOB_ADVICE, Error, NoTransactionError, RollbackOnlyError, RunTimeoutError
from ..wire.failure import Failure
from ..wire.signing import TransactionHeader
from .isolation import Isolation


class RunState:
    """The terms of a run in one request, and whether it has failed. Durations are seconds.

    The request makes it and passes it down, so that branches, local transactions and holds need not know the request.
    """

    def __init__(
        self, runtime: Runtime, header: TransactionHeader, keys: Sequence[str], isolation: Isolation | None, limit: str
    ) -> None:
        """``limit`` completes the message "the run took longer than"."""
        self.runtime = runtime
        self.header = header
        self.id = header.id
        self.run = header.run
        self.keys = keys
        self.isolation = isolation
        self.independent = False
        self.second_call_advice = ""
        self.in_caller = False  # no hold can join its branches with those of a service
        self.reports_reads = False  # the run may go on after this request, and must know its protected reads (L3)
        self.expires = time.monotonic() + header.timeout_ms / 1000
        self.timeout = Failure(RunTimeoutError, f"the run took longer than {limit}")
        self.mutex = threading.RLock()  # never held while waiting

        self.has_begun_branch = False
        self.write_statements = 0  # how many statements have looked like writes
        self.has_many_subtransactions = False
        self.protected_reads: set[str] = set()  # the participants where one has ended
        self.before_vote: list[Callable[[], object]] = []  # called only if the request would succeed

        self.failure: Failure | None = None
        self._failed_in_nested_function = False
        self.unavailable = False  # a database or service could not take part; only the report depends on it (L14)
        self.ended = False  # it takes no more work
        self.voted = False  # the failure is final

    @property
    def connection_timeout(self) -> float:
        """How many seconds it waits for a connection that others use: one of the pool, or that of a branch."""
        return max(1, self.header.lock_timeout_ms / 1000)

    def remaining(self) -> float:
        return self.expires - time.monotonic()

    def fail(self, failure: Failure) -> Error:
        """Record a failure unless a graver one is known, and return its error."""
        with self.mutex:
            if not self.voted and (not self.failure or failure.gravity > self.failure.gravity):
                self.failure = failure
        return failure.error(self.id)

    def forbid(self, message: str, cause: BaseException | None = None) -> Error:
        """Forbid the commit. An earlier failure stays, because it may be the reason, and a conflict may be retried."""
        with self.mutex:
            return self.fail(self.failure or Failure(RollbackOnlyError, message, cause))

    def nested_function_failed(self, raised: BaseException) -> None:
        """Forbid the commit, because the outer function may catch the exception and return."""
        with self.mutex:
            if self.may_commit():
                self._failed_in_nested_function = True
                self.forbid(f"the function of a nested transaction failed: {raised!r}", raised)

    def failure_overrides(self, raised: BaseException) -> bool:
        """Return whether the caller gets the run's failure instead of what its function has raised."""
        return self.failure is not None and not self._failed_in_nested_function and isinstance(raised, Exception)

    def check(self) -> None:
        """Raise an error unless the request may do more work."""
        if self.ended:
            raise NoTransactionError(
                "the request has ended, or has begun to stream its response: do this work earlier. "
                f"{JOB_ADVICE}, in a new session",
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
