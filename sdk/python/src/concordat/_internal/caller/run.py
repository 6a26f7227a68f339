"""One execution of the caller's transaction function, called a *run* (L5).

Run extends Request, the class that tracks branches, outgoing calls and callbacks while a service handles an incoming
request. The caller's function needs the same tracking.

In addition, a Run chooses the timeouts that all services will use, and accepts payloads for the cluster to deliver. If
the caller allows it, a run that used only one database commits there directly, without a prepare (a *one-phase
commit*).
"""

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from ..branch.one_phase import OnePhaseOutcome
from ..branch.prepare import commit_in_one_phase
from ..cluster.nodes import Json
from ..request.request import Request
from ..runtime import Runtime
from ..wire.errors import Error
from ..wire.failure import EXHAUSTED, SLOW_STATEMENT
from ..wire.names import DEBUG_ALLOWANCE, milliseconds
from ..wire.problem import Problem
from ..wire.signing import TransactionHeader
from .lock_timeout import Deadlocks, choose_lock_wait, choose_waits
from .options import Options

# A run's timeout in test mode, in seconds. It is long so that a developer can pause a test in a debugger.
_TEST_TIMEOUT = 3600


@dataclass(frozen=True)
class RequestedCommit:
    """A commit request that may have reached the cluster or, for a one-phase commit, the database."""

    id: str
    in_one_phase: bool = False


@dataclass
class Attempts:
    """The state shared by all runs of a transaction, including its retry budget. Times use ``time.monotonic``."""

    runtime: Runtime
    options: Options
    in_test_mode: bool = False
    started: float = field(default_factory=lambda: time.monotonic())  # looked up late, because tests patch it
    retries: int = 0
    began_ms: int = 0  # the Unix time at which the first run began, or 0 before that
    last_error: Error | None = None  # why the previous run failed
    # Set before a commit is requested, and cleared only once a rollback is certain.
    requested_commit: RequestedCommit | None = None

    @property
    def deadline(self) -> float:
        return self.started + self.options.deadline + DEBUG_ALLOWANCE

    @property
    def may_retry(self) -> bool:
        return self.options.max_retries is None or self.retries < self.options.max_retries


def payload_branch(participant: str, payload: object) -> Json:
    # A round trip through JSON rejects an invalid payload early, and protects the payload from later modification.
    return {"participant": participant, "payload": json.loads(json.dumps(payload, allow_nan=False))}


class Run(Request):
    """The state of one execution of the caller's transaction function."""

    is_caller = True

    def __init__(
        self, attempts: Attempts, keys: Sequence[str], deadlocks: Deadlocks, id: str, run: str, since: str
    ) -> None:
        """Initialize the run.

        ``deadlocks`` names the transactions that are suspected of deadlocking, and therefore get a short lock wait.
        ``since`` is a position in the cluster's log, noted before the run. It keeps the cluster from mistaking a very
        late retry of the commit request for a new transaction.
        """
        options = attempts.options
        timeout = min(options.timeout + DEBUG_ALLOWANCE, attempts.deadline - time.monotonic())
        if attempts.in_test_mode:
            timeout = _TEST_TIMEOUT
        # True if the transaction's overall deadline leaves this run less than its full timeout.
        self.cut_short = timeout < options.timeout
        if self.cut_short:
            limit = "the deadline: raise the deadline option, or do less work in the transaction"
        else:
            limit = f"its timeout of {timeout:g} s: raise the timeout option, or do less work in the transaction"

        was_slow = attempts.last_error is not None and attempts.last_error.error_name == SLOW_STATEMENT
        waits = choose_waits(attempts.may_retry, options.name in deadlocks, was_slow)
        lock_wait = choose_lock_wait(waits, min(timeout, options.timeout), time.monotonic() - attempts.started)
        attempts.began_ms = attempts.began_ms or milliseconds(time.time())

        # Build the header that calls to services will carry. Setting ``tickets`` to an empty dictionary, rather than
        # None, asks the services to hold their branches open between calls.
        times = milliseconds(timeout), milliseconds(lock_wait), milliseconds(time.time() + timeout)
        self.in_test_mode = attempts.in_test_mode
        holds = options.hold and not self.in_test_mode
        header = TransactionHeader(
            id, run, *times, waits, attempts.began_ms, tickets={} if holds else None, serializable=options.serializable
        )
        super().__init__(attempts.runtime, header, keys, options.isolation, limit)
        self.state.read_waits = options.read_waits

        self._attempts = attempts
        self.since = since
        self.payloads: list[Json] = []
        # Set if the application's task is cancelled while the run is ending.
        self.cancelled = False

        # Two options rule out a one-phase commit. An id chosen by the application works as an idempotency key only if
        # the cluster logs the commit. A serializable run needs the prepare, because that is when its reads are checked
        # for conflicts.
        needs_two_phases = options.id is not None or options.serializable
        self._allows_one_phase = options.one_phase_commit and not needs_two_phases and not self.in_test_mode

    @property
    def ends_in_one_phase(self) -> bool:
        """Whether one-phase commit is allowed, and all of the run's work is in a single branch (L16)."""
        return self._allows_one_phase and len(self.schedulers) == 1 and not self.called and not self.payloads

    @property
    def one_phase(self) -> OnePhaseOutcome | None:
        """The outcome, if the run has asked its database to commit in one phase."""
        return next((branch.one_phase for branch in self.branches), None)

    @property
    def exhausted_resource(self) -> str:
        """A description of the resource that the run found exhausted, or "" if there was none."""
        failure = self.state.failure
        if failure and failure.conflict == EXHAUSTED:
            return failure.problem.message + (f" (at {failure.participant})" if failure.participant else "")
        return "the caller's pool had no free connection for over a second" if self.state.slow_pool else ""

    async def _prepare(self) -> None:
        """Prepare as usual or, if the run qualifies, commit its only branch right away."""
        if not self.ends_in_one_phase:
            await super()._prepare()
            return

        self._run_final_checks()
        if not self.state.failure:
            [only] = self.schedulers.values()

            # ``ending_transactions`` ends any local transactions that are still open, and locks the connection.
            await only.branch.run(
                commit_in_one_phase, only.branch, only.ending_transactions(), self._check_before_commit
            )

    def _check_before_commit(self) -> None:
        """Run the checks that normally follow the prepare, since a one-phase commit cannot be undone afterwards."""
        self._run_final_checks()

        # This may run on another thread. Set ``requested_commit`` before reading ``cancelled``, so that a concurrent
        # cancellation either prevents the commit or finds that it has been requested.
        self._attempts.requested_commit = RequestedCommit(self.id, in_one_phase=True)
        if self.cancelled:
            self.state.forbid(Problem("cancelled", "the transaction was cancelled"))
        self.state.check_failure()

    def add_payload(self, participant: str, payload: object) -> None:
        self.payloads.append(payload_branch(participant, payload))

    def identity(self) -> Json:
        """Return the fields that identify the run in a request to commit it (Submit) or roll it back (Release).

        "held" means that services may have kept branches open between calls, and tells the agents to terminate any that
        remain.
        """
        return {"run": self.header.run, "since": self.since, **({} if self.tickets is None else {"held": True})}


class RetryError(Exception):
    """Tells the retry loop that the run was rolled back, and that a new run may succeed."""

    def __init__(self, error: Error) -> None:
        self.error = error
