"""Runs the caller's transaction function, and retries it after a conflict (L5).

Each execution of the function is called a *run*. This module manages what the runs have in common: the deadline, the
backoff, the tracing span, and the choice of exception to raise. In particular, if a signal or a cancellation interrupts
a commit, the application must learn that the transaction may have committed.
"""

import functools
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, NoReturn

from ..context import Bound, context
from ..log import logger
from ..request.context import current
from ..request.handover import check_handover
from ..request.warnings import MANY_SUBTRANSACTIONS, Warnings
from ..runtime import MAX_PAUSE, Step, drive
from ..wire.errors import (
    ClusterError,
    ConflictError,
    Error,
    OverloadedError,
    RollbackOnlyError,
    RunTimeoutError,
    SecondCallError,
    UnknownOutcomeError,
)
from ..wire.failure import Failure, name_of
from ..wire.names import participant_of, random_name
from ..wire.problem import Problem, problem_of
from ..wire.signing import Waits
from ..wire.trace import Span
from .commit import Committer
from .limiter import SUBMITTED, Limiter, Permit
from .lock_timeout import Deadlocks
from .options import DEFAULT_DEADLINE, Outcome, Result
from .run import Attempts, RetryError, Run, payload_branch

# How many times to retry after a proxy appears to have delivered a call twice. See ``_is_repeated_call``.
_MAX_REPEATED_CALLS = 3

_warnings = Warnings()

# Checks to make before a transaction's first run. Each raises an exception if a framework would bypass the transaction.
preconditions: list[Callable[[], object]] = []


def _add_note(error: Exception, note: str) -> None:
    """Add a line to the traceback of the application's exception, without changing its type or message."""
    with suppress(AttributeError):  # the exception may be a frozen dataclass
        error.add_note(note)


def _extend_message(error: Error, text: str) -> None:
    error.args = (problem_of(error).extended(f"; {text}"),)


def _error_of(run: Run, failure: Failure, raised: BaseException | None) -> Error:
    """Return the exception to raise in place of the function's own, which may be just a symptom of the failure."""
    error = failure.error(run.id)
    if raised:
        is_same_error = type(raised) is type(error) and str(raised) == str(error)
        error.__cause__ = raised.__cause__ if is_same_error else raised
    return error


def _is_repeated_call(run: Run, failure: Failure) -> bool:
    """Return whether a proxy probably delivered the same call twice, in which case a new run may succeed.

    A service reports an error if the run has already used its database. If the caller has no record of an earlier call
    to that database, the likely explanation is a duplicate of the current call.
    """
    knows_first_call = failure.participant in (*map(participant_of, run.receipts), *run.state.protected_reads)
    return failure.kind is SecondCallError and not knows_first_call


class Transaction:
    """One invocation of a Client method, including all its retries."""

    def __init__(
        self, attempts: Attempts, committer: Committer, keys: Sequence[str], deadlocks: Deadlocks, limiter: Limiter
    ) -> None:
        """Set up the state that all runs share.

        ``attempts`` contains the options and the retry count, ``committer`` talks to the cluster, and ``keys`` are the
        signing keys. ``deadlocks`` is the client's list of transaction names that appear to deadlock.
        """
        self._attempts = attempts
        self._committer = committer
        self._report = committer.report
        self._keys = keys
        self._deadlocks = deadlocks
        self._limiter = limiter
        self._chosen_id = attempts.options.id
        # The context to restore after a run. A ``with`` block normally restores it, but an exception from a signal
        # handler can interrupt the block's cleanup and leave the thread inside a finished run.
        self._outer_context = context.get()

        self._repeated_calls = 0
        self._run: Run | None = None  # the run that has the current permit

    def complete[T](self, step: Step[T]) -> T:
        """Execute the coroutine from ``run`` or ``submit`` on this thread, and report an interrupted commit.

        Suppose a task queue's time limit raises an exception from a signal handler just after the commit. The
        application would assume a rollback and repeat the work, so it must get an UnknownOutcomeError instead. A signal
        handler can raise inside any function call, even a context manager's ``__exit__``. This method therefore uses a
        plain try statement, and its callers must return without making any further call.
        """
        try:
            return drive(step)
        except BaseException as error:
            context.set(self._outer_context)
            self._disclose_commit(error)
            raise

    async def acomplete[T](self, step: Step[T]) -> T:
        """The asyncio version of ``complete``."""
        try:
            return await step
        except BaseException as error:
            self._disclose_commit(error)
            raise

    def _disclose_commit(self, error: BaseException) -> None:
        """If the transaction may have committed, raise UnknownOutcomeError, or attach one to a cancellation."""
        commit = self._attempts.requested_commit
        if not commit or isinstance(error, UnknownOutcomeError):
            return

        advice = "check the data" if commit.in_one_phase else "call Client.get"
        name = "unknown-outcome-one-phase" if commit.in_one_phase else "unknown-outcome"
        unknown = UnknownOutcomeError(
            Problem(
                name,
                f"the outcome of transaction {commit.id} is unknown, because {type(error).__name__} interrupted its "
                f"commit: {advice} before you repeat the work",
            ),
            commit.id,
            "ONE_PHASE" if commit.in_one_phase else "",
        )
        if isinstance(error, Exception):
            raise unknown from error

        # A cancellation or exit must propagate unchanged. Log the outcome too, as the traceback is rarely printed.
        unknown.__cause__, error.__cause__ = error.__cause__, unknown
        logger.warning("%s", unknown)

    async def get(self, id: str) -> Outcome:
        return await self._committer.get(id)

    async def submit(self, payloads: Mapping[str, object]) -> Result[None]:
        check_handover()
        if request := current():
            raise Error(
                Problem(
                    "wrong-context",
                    "Submit inside a run would commit independently: use add_payload, or concordat.outside() if it may "
                    "commit independently",
                ),
                request.id,
            )
        branches = [payload_branch(participant, payload) for participant, payload in payloads.items()]
        return await self._retry(SUBMITTED, functools.partial(self._committer.submit_payloads, branches))

    async def run(self, function: Callable[[], Any]) -> Result[Any]:
        for check in preconditions:
            check()

        span, failed = Span("concordat.transaction"), True
        with span.current():
            try:
                result = await self._retry(self._attempts.options.name, functools.partial(self._run_once, function))
                failed = False
                return result
            except BaseException as error:
                await self._report.send_rollback(error)
                raise
            finally:
                report = self._report.body()
                id, failure = self._report.last_id, report.get("failure", "")
                span.end(failed, name=report["name"], id=id, retries=report["retries"], failure=failure)

    async def _retry[T](self, name: str, once: Callable[[str, str], Awaitable[Result[T]]]) -> Result[T]:
        """Call ``once(id, since)`` until it stops raising RetryError, or no retries or time are left."""
        while True:
            try:
                return await self._attempt(name, once)
            except RetryError as retry:
                error = self._attempts.last_error = retry.error

            # Test mode can force one retry, to check that the function is safe to repeat. Ignore the deadline for that
            # retry, because the test may have paused in a debugger.
            if self._attempts.in_test_mode and self._attempts.may_retry and not self._attempts.retries:
                self._attempts.retries += 1
                continue

            pause = random.uniform(0, 0.125 * 2 ** min(self._attempts.retries + 1, 4))
            if not self._attempts.may_retry or time.monotonic() + pause >= self._attempts.deadline:
                break
            self._attempts.retries += 1
            await self._attempts.runtime.sleep(pause)

        # The cluster may have refused the run because a concurrent invocation committed the same id. In that case,
        # ``await_unused`` raises AlreadyCommittedError, which the application gets instead of the conflict.
        if self._chosen_id and isinstance(error.__cause__, ClusterError):
            with suppress(ClusterError):
                await self._committer.await_unused(self._chosen_id)  # returns normally if the id is still unused
        if not self._attempts.may_retry:
            retries = self._attempts.retries
            advice = (
                f"if the function can safely run again, raise the max_retries option, which is {retries}. "
                "A retry repeats the side effects of the function and of the handlers that it calls"
            )
            _extend_message(error, advice)
        raise error

    async def _attempt[T](self, name: str, once: Callable[[str, str], Awaitable[Result[T]]]) -> Result[T]:
        """Call ``once(id, since)`` within the name's concurrency limit."""
        permit = await self._acquire_permit(name)
        try:
            # The leader may have failed during the wait for the permit. ``since`` is the cluster's current log index,
            # which the commit request must include.
            with self._starting_run():
                prefix, since = await self._committer.admit()
            if self._chosen_id and not self._chosen_id.startswith(prefix):
                raise ValueError(f"the id {self._chosen_id!r} must start with {prefix!r}, the prefix of this client")

            id = self._chosen_id or prefix + random_name(20)
            result = await once(id, since)
            permit.committed = True
            return result
        finally:
            run, self._run = self._run, None
            permit.exhausted = (run.exhausted_resource if run else "") or self._committer.exhausted_since(
                permit.granted_at
            )
            self._limiter.release(permit)

    async def _acquire_permit(self, name: str) -> Permit:
        """Wait until the cluster has a leader and the concurrency limit allows another run."""
        arrived = time.monotonic()
        with self._starting_run():
            await self._committer.admit()

        now = time.monotonic()
        try:
            return await self._limiter.acquire(self._attempts.runtime, name, now - arrived, self._max_wait(now))
        except OverloadedError as error:
            if not self._attempts.last_error:
                self._limiter.unreported.rejections.add(self._attempts.options.name or name)
                error.id = self._chosen_id
                raise

        # The function has already run, so this is not a rejection.
        _extend_message(self._attempts.last_error, "it was not retried, because its concurrency limit was reached")
        raise self._attempts.last_error

    def _max_wait(self, now: float) -> float:
        """Return how long a run may wait for its permit.

        A first run gives up early, which bounds the backlog after a spike, unless the application has allowed more time
        than usual. A retry has already been accepted, so it waits until only half of its timeout is left.
        """
        remaining = self._attempts.deadline - now
        half_of_run = min(self._attempts.options.timeout, remaining) / 2
        longest = remaining - half_of_run
        if self._attempts.retries:
            return longest
        return min(half_of_run + max(remaining - DEFAULT_DEADLINE, 0), longest)

    @contextmanager
    def _starting_run(self) -> Iterator[None]:
        """Report the previous run's error if the deadline prevents a retry from starting.

        Each run is preceded by requests to the cluster, which may time out if the deadline is close. A ClusterError
        would then wrongly suggest an outage, so raise the conflict that caused the retry instead.
        """
        try:
            yield
        except ClusterError:
            out_of_time = time.monotonic() + MAX_PAUSE >= self._attempts.deadline
            if self._attempts.last_error and out_of_time:
                raise self._attempts.last_error from self._attempts.last_error.__cause__
            raise

    async def _run_once(self, function: Callable[[], Any], id: str, since: str) -> Result[Any]:
        run_id = random_name(15)
        if self._chosen_id:
            with self._starting_run():
                await self._committer.await_unused(id, run_id)

        run = self._run = Run(self._attempts, self._keys, self._deadlocks, id, run_id, since)
        self._report.note_run(id, run.call_log)
        value, raised = None, None
        try:
            with Bound(run):
                value = await self._attempts.runtime.call(function, run.state.remaining())
        except BaseException as error:
            raised = error
            if context.get() is run:
                context.set(self._outer_context)

        if run.state.has_many_subtransactions:
            _warnings.log_once(MANY_SUBTRANSACTIONS, self._attempts.options.name, self._attempts.options.name, id)

        # Commit or roll back. If our task is cancelled, ``end`` continues in the background. Setting ``cancelled``
        # prevents it from requesting a commit if it has not done so yet.
        try:
            result = await self._attempts.runtime.shield(self._committer.end(run, succeeded=raised is None))
        except BaseException:
            run.cancelled = True
            raise

        if result:
            return replace(result, value=value)

        # The run was rolled back. Raise the function's own exception, unless the library has recorded a deeper cause.
        if raised and not run.state.failure_overrides(raised):
            self._report.was_raised_by_function = True
            self._report.note_unexplained_failure(run.state, "APPLICATION_ERROR", name_of(raised))
            if isinstance(raised, Exception) and not run.in_test_mode:
                _add_note(raised, Problem("rolled-back-by-code", f"concordat: transaction {id} was rolled back"))
            raise raised

        assert run.state.failure
        self._fail(run, run.state.failure, raised)

    def _fail(self, run: Run, failure: Failure, raised: BaseException | None) -> NoReturn:
        """Raise the error of a failed run, or RetryError to ask for another run."""
        # If the deadline cut this run short, the previous run's error is more informative than the timeout.
        if failure.kind is RunTimeoutError and run.cut_short and self._attempts.last_error:
            raise self._attempts.last_error

        self._record_failure(run, failure)
        error = _error_of(run, failure, raised)
        if failure.kind is RunTimeoutError and (
            advice := run.call_log.advice_after_timeout(run.header.timeout_ms / 1000)
        ):
            _extend_message(error, advice)

        if not self._is_retryable(run, failure):
            raise error
        if run.retry_obstacle:
            _extend_message(error, f"it cannot be retried, because {run.retry_obstacle}")
            if self._attempts.may_retry:
                error.args = (problem_of(error).renamed("cannot-retry"),)
            raise error
        raise RetryError(error)

    def _record_failure(self, run: Run, failure: Failure) -> None:
        """Add the failure to the report for the cluster, and track suspected deadlocks and duplicate calls."""
        if failure.kind is RollbackOnlyError:
            self._report.note_unexplained_failure(
                run.state, failure.reported_kind, failure.problem.name, failure.participant
            )
        else:
            self._report.note_failure(failure.reported_kind, failure.problem.name, failure.participant)

        if failure.is_lock_conflict and run.header.waits is Waits.LIMITED:
            self._deadlocks.add(self._attempts.options.name)
        if _is_repeated_call(run, failure):
            self._repeated_calls += 1

    def _is_retryable(self, run: Run, failure: Failure) -> bool:
        if _is_repeated_call(run, failure):
            return self._attempts.may_retry and self._repeated_calls <= _MAX_REPEATED_CALLS
        return failure.kind is ConflictError
