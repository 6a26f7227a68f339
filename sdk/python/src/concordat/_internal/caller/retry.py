"""The caller's side of the protocol: it runs a function, commits what that has prepared, and retries."""

from __future__ import annotations

import enum
import functools
import json
import random
import re
import string
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Generic, TypeVar

from ._cluster import TRY_TIMEOUT, Cluster, Tries
from ._errors import (
    AbortedError,
    AlreadyCommittedError,
    ClusterError,
    ConflictError,
    Error,
    RollbackOnlyError,
    RunTimeoutError,
    SecondCallError,
    UnknownOutcomeError,
)
from ._headers import ID, MAX_TIMEOUT, TransactionHeader, random_name
from ._isolation import Isolation, check_level
from ._node import Json
from ._request import MANY_SUBTRANSACTIONS, Bound, Failure, Request, Warnings, current, milliseconds, participant_of
from ._runtime import MAX_PAUSE, Backoff, Runtime
from ._testmode import Mode, OrdinaryBranch
from ._tracing import Span

T = TypeVar("T")

_MAX_REPEATED_CALLS = 3

_warnings = Warnings()


class Outcome(enum.Enum):
    COMMIT = "COMMIT"
    ABORT = "ABORT"
    UNDECIDED = "UNDECIDED"


@dataclass(frozen=True)
class Result(Generic[T]):
    """A committed transaction."""

    value: T
    """What the function has returned."""
    id: str
    pending: Sequence[str] = ()
    """The participants that have yet to apply the commit. Until then, a read there may not see it."""
    results: Mapping[str, Any] = field(default_factory=dict)
    """What each participant has returned for its payload. A result that is not JSON is a string in base64."""


@dataclass(frozen=True)
class Options:
    """See Client.run."""

    id: str | None = None
    name: str = ""
    max_retries: int | None = None
    hold: bool = False
    isolation: Isolation | None = None
    timeout: float = MAX_TIMEOUT
    deadline: float = 30

    def __post_init__(self) -> None:
        if self.id is not None and not re.fullmatch(ID, self.id):
            raise ValueError(f"the id {self.id!r} is not 1 to 48 of [A-Za-z0-9._-], with more than dots")
        if not 0 < self.timeout <= MAX_TIMEOUT or self.deadline <= 0:
            raise ValueError(f"timeout and deadline must be above 0, and timeout at most {MAX_TIMEOUT:g} seconds")
        if self.max_retries is not None and self.max_retries < 0:
            raise ValueError("max_retries must be at least 0, or None for retries until the deadline")
        check_level(self.isolation)


class Deadlocks:
    """The names of a client's transactions that probably deadlock: a long lock wait has timed out in the last 10 s."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def __contains__(self, name: str) -> bool:
        return self._until.get(name, 0) > time.monotonic()

    def add(self, name: str) -> None:
        # Threads need no lock for a copy. A name that a race loses comes back with its next timeout.
        now = time.monotonic()
        self._until = {other: until for other, until in self._until.items() if until > now} | {name: now + 10}


def _aborted(id: str, answer: Json) -> AbortedError:
    reason = answer.get("reason") or {}
    code, participant = reason.get("code", ""), reason.get("participant", "")
    message = f"transaction {id} was aborted by {participant or 'the cluster'} ({code}): {reason.get('message', '')}"
    return AbortedError(message, id, code, participant)


def _outcome(id: str, answer: Json) -> Outcome:
    heuristic = answer.get("heuristic", "HEURISTIC_NONE")
    if heuristic != "HEURISTIC_NONE":
        advice = "a branch was lost or settled by hand, so an operator must check the data"
        raise UnknownOutcomeError(f"transaction {id} has the outcome {heuristic}: {advice}", id, heuristic)
    return Outcome(answer["outcome"]) if answer.get("outcome") in ("COMMIT", "ABORT") else Outcome.UNDECIDED


def _branch(participant: str, payload: object) -> Json:
    # The copy fails now if the payload is not JSON, and stays the same for all tries.
    return {"participant": participant, "payload": json.loads(json.dumps(payload, allow_nan=False))}


def _add_note(error: Exception, note: str) -> None:
    """Add a line to the traceback of the application's exception, without changing its type or message."""
    if sys.version_info >= (3, 11):
        with suppress(AttributeError):  # a frozen dataclass
            error.add_note(note)


class _RetryError(Exception):
    """The run is rolled back, and the next one may succeed."""

    def __init__(self, error: Error) -> None:
        self.error = error


class _Run(Request):
    is_caller = True

    def __init__(self, transaction: Transaction, id: str, since: str) -> None:
        options = transaction.options
        timeout = min(options.timeout, transaction.deadline - time.monotonic())
        self.cut_short = timeout < options.timeout
        if self.cut_short:
            limit = "the deadline: raise the option deadline, or do less"
        else:
            limit = f"its timeout of {timeout:g} s: raise the option timeout, or do less"

        # A run must wait in the database's queue, or it never gets a popular row. But no database sees a deadlock
        # across two databases, and only a lock timeout ends one. The jitter lets one side survive.
        self.detects_deadlocks = False
        if not transaction.may_retry:
            lock_timeout = timeout * random.uniform(0.25, 0.5)
        elif options.name in transaction.deadlocks:
            age = time.monotonic() - transaction.started
            lock_timeout = min((0.010 + 0.003 * age) * random.uniform(0.5, 1.5), MAX_TIMEOUT)
        else:
            lock_timeout = min(random.uniform(1, 1.5), timeout / 2)
            self.detects_deadlocks = True

        times = milliseconds(timeout), milliseconds(lock_timeout), milliseconds(time.time() + timeout)
        self.in_test_mode = isinstance(transaction, TransactionInTestMode)
        holds = options.hold and not self.in_test_mode
        header = TransactionHeader(id, random_name(15), *times, tickets={} if holds else None)
        super().__init__(transaction.runtime, header, transaction.keys, options.isolation, limit)

        self.since = since
        self.payloads: list[Json] = []
        self.cancelled = False

    def add_payload(self, participant: str, payload: object) -> None:
        self.payloads.append(_branch(participant, payload))

    def identity(self) -> Json:
        """Return the fields that the Submit and the Release share. With "held", the agents end lost holds."""
        return {"run": self.run, "since": self.since, **({} if self.tickets is None else {"held": True})}


class Transaction:
    """One call of a client's method, over all its runs."""

    def __init__(
        self, cluster: Cluster, keys: Sequence[str], deadlocks: Deadlocks, runtime: Runtime, options: Options
    ) -> None:
        self.cluster = cluster
        self.keys = keys
        self.deadlocks = deadlocks
        self.runtime = runtime
        self.options = options
        self.chosen_id = options.id
        self.started = time.monotonic()
        self.deadline = self.started + options.deadline

        self._retries = 0
        self._repeated_calls = 0
        self._last_error: Error | None = None

        # For the report and the span.
        self._last_id = ""
        self._last_failure: Json = {}
        self._was_raised_by_function = False  # the error that ends the transaction
        self._is_logged = False  # the cluster has, or may have, a decision about the last run

    @property
    def may_retry(self) -> bool:
        return self.options.max_retries is None or self._retries < self.options.max_retries

    async def get(self, id: str) -> Outcome:
        await self.cluster.admit(self.runtime, self.deadline)
        return _outcome(id, await self.cluster.call(self.runtime, id, f"/{id}", None, self.deadline))

    async def submit(self, payloads: Mapping[str, object]) -> Result[None]:
        if request := current():
            raise Error("submit would commit apart from the run: use add_payload, or concordat.local()", request.id)
        branches = [_branch(participant, payload) for participant, payload in payloads.items()]

        async def once(id: str, since: str) -> Result[None]:
            tries = Tries()
            try:
                answer = await self._submit(id, {"since": since, "branches": branches}, tries, self.deadline)
            except ClusterError as error:
                raise (self._unknown(error) if tries.unanswered else self._failed(error)) from error.__cause__
            return self._result(id, answer)

        return await self._retry(once)

    async def run(self, function: Callable[[], Any]) -> Result[Any]:
        settings = getattr(sys.modules.get("django.conf"), "settings", None)
        if settings is not None and settings.configured and "concordat.django" not in sys.modules:
            raise Error('Django\'s ORM would commit at once: add "concordat.django" to INSTALLED_APPS')

        span, failed = Span("concordat.transaction"), True
        with span.current():
            try:
                result = await self._retry(functools.partial(self._run_once, function))
                failed = False
                return result
            except BaseException as error:
                await self._report_rollback(error)
                raise
            finally:
                report = self._report()
                failure = report.get("failure", "")
                span.end(failed, name=report["name"], id=self._last_id, retries=self._retries, failure=failure)

    def _report(self) -> Json:
        duration = f"{time.monotonic() - self.started:.3f}s"
        return {"name": self.options.name[-100:], "duration": duration, "retries": self._retries, **self._last_failure}

    def _note_failure(self, kind: str, participant: str = "") -> None:
        self._last_failure = {"failure": kind, **({"participant": participant} if participant else {})}

    async def _report_rollback(self, error: BaseException) -> None:
        """Tell the cluster of a rollback that it has not logged, so that `tx list` and the console show it (L14)."""
        has_other_outcome = isinstance(error, AbortedError | AlreadyCommittedError | UnknownOutcomeError)
        if not self._last_id or self._is_logged or (has_other_outcome and not self._was_raised_by_function):
            return

        cancelled = not isinstance(error, Exception)
        if cancelled:
            self._note_failure("CANCELED")

        sending = self.cluster.notify(self.runtime, f"/{self._last_id}:report", {"report": self._report()})
        if cancelled:
            self.runtime.spawn(sending)
        else:
            await sending

    async def _retry(self, once: Callable[[str, str], Awaitable[Result[T]]]) -> Result[T]:
        while True:
            with self._starting_run():
                prefix, since = await self._admit()
            if self.chosen_id and not self.chosen_id.startswith(prefix):
                raise ValueError(f"the id {self.chosen_id!r} must start with {prefix!r}, the prefix of this client")

            id = self.chosen_id or prefix + random_name(20, string.ascii_lowercase + string.digits)
            try:
                return await once(id, since)
            except _RetryError as retry:
                error = self._last_error = retry.error

            pause = random.uniform(0, 0.125 * 2 ** min(self._retries + 1, 4))
            if not self.may_retry or time.monotonic() + pause >= self.deadline:
                break
            self._retries += 1
            await self.runtime.sleep(pause)

        if self.chosen_id and isinstance(error.__cause__, ClusterError):
            with suppress(ClusterError):
                await self._await_unused(self.chosen_id)  # another call may have committed it
        if not self.may_retry:
            advice = f"if the function can safely run again, raise the option max_retries, which is {self._retries}"
            error.args = (f"{error}; {advice}",)
        raise error

    @contextmanager
    def _starting_run(self) -> Iterator[None]:
        """Report the last run's error if a retry had too little time left to reach the cluster."""
        try:
            yield
        except ClusterError:
            out_of_time = time.monotonic() + MAX_PAUSE >= self.deadline
            if self._last_error and out_of_time:
                raise self._last_error from self._last_error.__cause__
            raise

    async def _admit(self) -> tuple[str, str]:
        """Wait until a run may start. Return the prefix of its id, and its ``since``."""
        status = await self.cluster.admit(self.runtime, self.deadline)
        return status.body.get("id_prefix", ""), status.body["index"]

    async def _run_once(self, function: Callable[[], Any], id: str, since: str) -> Result[Any]:
        if self.chosen_id:
            with self._starting_run():
                await self._await_unused(id)

        run = _Run(self, id, since)
        self._last_id, self._is_logged = id, False
        value, raised = None, None
        try:
            with Bound(run):
                value = await self.runtime.call(function, run.remaining())
        except BaseException as error:
            raised = error

        if run.has_many_subtransactions:
            _warnings.log_once(MANY_SUBTRANSACTIONS, self.options.name, self.options.name, id)

        try:
            result = await self.runtime.shield(self._end(run, succeeded=raised is None))
        except BaseException:
            run.cancelled = True
            raise

        if result:
            return replace(result, value=value)

        if raised and not (run.failure and isinstance(raised, Exception)):
            self._was_raised_by_function = True
            self._note_failure("UNAVAILABLE" if run.unavailable else "APPLICATION_ERROR")
            if isinstance(raised, Exception) and not run.in_test_mode:
                _add_note(raised, f"concordat: transaction {id} was rolled back")
            raise raised
        assert run.failure
        raise self._after_failure(run, run.failure, raised)

    def _after_failure(self, run: _Run, failure: Failure, raised: BaseException | None) -> Exception:
        """Return what to raise. The failure takes precedence, because it may have caused the function's own error."""
        error = failure.error(run.id)
        if raised:
            same = type(raised) is type(error) and str(raised) == str(error)
            error.__cause__ = raised.__cause__ if same else raised

        if failure.is_lock_timeout and run.detects_deadlocks:
            self.deadlocks.add(self.options.name)

        # A last run that had only a remnant of the time says less than the one before it.
        if failure.kind is RunTimeoutError and run.cut_short and self._last_error:
            return self._last_error
        is_outage = failure.kind is RollbackOnlyError and run.unavailable
        self._note_failure("UNAVAILABLE" if is_outage else failure.reported_kind, failure.participant)

        retry = failure.kind is ConflictError
        knows_first_call = failure.participant in (*map(participant_of, run.receipts), *run.protected_reads)
        if failure.kind is SecondCallError and not knows_first_call:  # a proxy has probably repeated a call
            self._repeated_calls += 1
            retry = self.may_retry and self._repeated_calls <= _MAX_REPEATED_CALLS

        if retry and run.retry_obstacle:
            error.args = (f"{error}; it cannot be retried, because {run.retry_obstacle}",)
            return error
        return _RetryError(error) if retry else error

    async def _await_unused(self, id: str) -> None:
        """Return if a chosen id is free. Otherwise report what another call has done with it."""
        deadline = max(self.deadline, time.monotonic() + 1)
        backoff, seen_undecided = Backoff(self.runtime, deadline), False
        while True:
            try:
                answer = await self.cluster.call(self.runtime, id, f"/{id}:check", {}, deadline)
            except ClusterError as error:
                if seen_undecided or error.reason == "MAY_HAVE_COMMITTED":
                    raise self._unknown(error) from error.__cause__
                raise
            if answer.get("free"):
                return

            other = answer.get("transaction") or {}
            outcome = _outcome(id, other)
            if outcome is Outcome.COMMIT:
                raise AlreadyCommittedError(f"transaction {id} has been committed before", id)
            if outcome is Outcome.ABORT:
                raise _aborted(id, other)

            seen_undecided = True
            if not await backoff.pause():
                raise UnknownOutcomeError(f"another call has begun transaction {id}, which is still undecided", id)

    async def _end(self, run: _Run, succeeded: bool) -> Result[None] | None:
        """Return None if the run is rolled back without a Submit."""
        result, rolled_back = None, False
        try:
            prepared = await run.vote(succeeded)
            if not prepared or run.cancelled:
                await run.close(commit=False)
                may_have_left_branches = run.called or run.own_receipts()
                if may_have_left_branches:
                    await self._release(run)
                rolled_back = True
                return None

            self._is_logged = True
            result = await self._commit(run)
        except (Error, _RetryError) as error:
            rolled_back = not isinstance(error, UnknownOutcomeError)
            raise
        finally:
            await run.close()
            for reset in run.after_run:
                await reset(result is not None)
            if rolled_back:
                await run.run_callbacks(committed=False)

        if run.called and not run.all_receipts():
            await self._release(run)  # a failed call, also one of a service, may have left a branch
        await run.run_callbacks(committed=True)
        return result

    async def _commit(self, run: _Run) -> Result[None]:
        if not run.all_receipts() and not run.payloads:
            return Result(None, run.id)

        own, tries = run.own_receipts(), Tries()
        body: Json = {
            **run.identity(),
            "report": self._report(),
            "receipts": run.receipts,
            "own_receipts": own,
            "branches": run.payloads,
        }
        try:
            answer, others_awaited = await self._submit(run.id, body, tries, self.deadline), True
        except ClusterError as error:
            answer, others_awaited = await self._recover(run, error, tries), False

        # The decision is logged, so the caller may settle its own branches without waiting for their agents.
        committed = answer["outcome"] == "COMMIT"
        settled = await run.close(committed)
        if committed and not settled:
            # The agents commit them, and the cluster waits for that unless they are listed as the caller's own.
            body |= {"receipts": run.receipts + own, "own_receipts": []}
            answer["pending"] = sorted({*answer.get("pending", ()), *map(participant_of, own)})

        # The application's next read must see the commit. A repeated Submit only waits for the agents (L7).
        if committed and not (settled and others_awaited):
            deadline = min(self.deadline, time.monotonic() + TRY_TIMEOUT)
            with suppress(ClusterError):  # the agents commit the rest later
                answer |= {"pending": (), **await self._submit(run.id, body, Tries(), deadline)}
        return self._result(run.id, answer)

    async def _recover(self, run: _Run, error: ClusterError, tries: Tries) -> Json:
        """Handle a failed Submit. Return an answer if the run has committed nevertheless."""
        if not tries.sent:
            await run.close(commit=False)

        # A proxy may have repeated a Submit that was sent, so only the Release can allow a rollback.
        outcome = await self._release(run)
        if outcome == "COMMIT":
            participants = [*map(participant_of, run.receipts), *(branch["participant"] for branch in run.payloads)]
            return {"outcome": outcome, "pending": sorted(set(participants))}
        if outcome == "ABORT":
            await run.close(commit=False)
        elif tries.unanswered:
            raise self._unknown(error)
        elif tries.sent:
            run.take_callbacks()  # none may run while a copy of the Submit could commit
        raise self._failed(error)

    def _failed(self, error: ClusterError) -> Exception:
        """Return what to raise for a Submit that has certainly not committed."""
        self._is_logged = False
        if error.details.get("action") != "RETRY":
            self._note_failure("CLUSTER_ERROR")
            return error

        self._note_failure("OTHER_CONFLICT", error.details.get("participant", ""))
        self.cluster.doubt()  # the next run needs a new Status
        conflict = ConflictError(str(error), error.id)
        conflict.__cause__ = error
        return _RetryError(conflict)

    async def _submit(self, id: str, body: Json, tries: Tries, deadline: float) -> Json:
        body = {"id": id, "wait": "COMPLETED", "chosen_id": self.chosen_id is not None, **body}
        deadline = max(deadline, time.monotonic() + 1)  # a hopeless try would only make the outcome unknown
        tries.stop_runs = not body["branches"]  # with payloads, it may only be waiting for a slow vote
        answer = await self.cluster.call(self.runtime, id, "", body, deadline, tries)
        if answer.get("outcome") not in ("COMMIT", "ABORT"):
            tries.sent = tries.unanswered = True
            raise ClusterError("the response to the Submit has no outcome", id)
        return answer

    async def _release(self, run: _Run) -> str | None:
        # The tries go on after the waiting, or the locks would stay until the run's timeout.
        return await self.runtime.wait(self._send_release(run), 1)

    async def _send_release(self, run: _Run) -> str | None:
        body = {**run.identity(), "receipts": run.all_receipts()}
        if run.failure and run.failure.participant:
            body["participant"] = run.failure.participant
        try:
            answer = await self.cluster.call(self.runtime, run.id, f"/{run.id}:release", body, time.monotonic() + 10)
        except ClusterError:
            return None  # the agents roll back at the run's timeout
        return answer.get("outcome")

    def _result(self, id: str, answer: Json) -> Result[None]:
        if _outcome(id, answer) is Outcome.ABORT:
            error = _aborted(id, answer)
            if error.code == "CONFLICT" and not self.chosen_id:  # a chosen id stays aborted
                self._note_failure("OTHER_CONFLICT", error.participant)
                raise _RetryError(ConflictError(str(error), id))
            raise error

        results = {
            branch["participant"]: branch[key]
            for branch in answer.get("branches", ())
            for key in ("result", "result_base64")
            if key in branch
        }
        return Result(None, id, tuple(answer.get("pending", ())), results)

    def _unknown(self, error: ClusterError) -> UnknownOutcomeError:
        message = f"transaction {error.id} may have committed: ask for its outcome with Client.get ({error})"
        return UnknownOutcomeError(message, error.id)


class TransactionInTestMode(Transaction):
    """It replaces every call to the cluster. Outcomes are not recorded, so a chosen id is always free."""

    def __init__(self, mode: Mode, runtime: Runtime, options: Options) -> None:
        super().__init__(Cluster([]), [], Deadlocks(), runtime, options)
        self._mode = mode

    async def get(self, id: str) -> Outcome:
        raise ClusterError("test mode does not record outcomes", id, {"reason": "NOT_FOUND"})

    async def _admit(self) -> tuple[str, str]:
        return "", "0"

    async def _await_unused(self, id: str) -> None:
        return None

    async def _release(self, run: _Run) -> str | None:
        return None

    async def _submit(self, id: str, body: Json, tries: Tries, deadline: float) -> Json:
        self._mode.payloads += [(branch["participant"], branch["payload"]) for branch in body["branches"]]
        return {"outcome": "COMMIT"}

    async def _commit(self, run: _Run) -> Result[None]:
        if self._mode.force_retry and self.may_retry and not self._retries:
            raise _RetryError(ConflictError("test mode has forced a retry", run.id))

        for branch in run.branches.values():
            assert isinstance(branch, OrdinaryBranch)
            await branch.run(branch.commit)
        return await super()._commit(run)
