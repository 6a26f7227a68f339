"""A request: the work of one handler, or of one run of a caller's function.

A request opens one database transaction (a *branch*) per pool. It normally ends with ``vote``, which prepares the
branches and obtains a *receipt* for each. If the caller asked for a *hold*, a service's request ends with ``suspend``
instead, which leaves the branches open for the next call. The hold records the call as a *step*, and the response
carries a *ticket* that the next call presents to continue from that step.

A request also collects the receipts and tickets that its own calls return. Before the transaction can commit, every
hold must be prepared, at which point receipts replace its ticket.

A hold that is no longer wanted is *dropped*, which rolls it back. Problems are recorded with ``state.forbid``, which
marks the run as rollback-only.
"""

import functools
import os
import threading
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import copy_context
from dataclasses import replace
from typing import Any

from ..branch.branch import Branch
from ..branch.concurrently import run_concurrently
from ..branch.driver import Lease
from ..branch.factory import new_branch
from ..branch.isolation import Isolation
from ..branch.pool import Database
from ..branch.prepare import prepare
from ..branch.scope import RunState
from ..context import ENCLOSED, Bound
from ..hold.hold import HeldWork, Hold
from ..hold.limits import lease_for_hold
from ..hold.pending import PendingCallback, run_callbacks
from ..hold.remote_hold import RemoteHold, drop_and_continue, drop_holds
from ..localtx.overlap import Scheduler
from ..localtx.scope import Scope
from ..runtime import Callback, Runtime, WaitQueue
from ..wire.call_log import CallLog
from ..wire.errors import Error, SecondCallError
from ..wire.failure import HOLD_OR_INDEPENDENT, REPEATED_OR_SHARED, Failure
from ..wire.names import DONE, MAX_RECEIPTS, MAX_TICKETS, Tickets, participant_of
from ..wire.problem import Problem
from ..wire.signing import TransactionHeader

has_wrapped = threading.Event()  # whether this process has wrapped any database or HTTP client

# Called before each request, so that adapters can reject the use of frameworks that the application has not wrapped.
guard_installers: list[Callable[[], object]] = []

# Decorators that carry a framework's thread-local state over to a callback, which may run on another thread. Given an
# async function, a decorator must return an async function.
callback_decorators: list[Callable[[Callback], Callback]] = []


def _freezes_after_response() -> bool:
    """Return whether the process runs on AWS Lambda, which freezes all but its managed instances."""
    is_managed = os.environ.get("AWS_LAMBDA_INITIALIZATION_TYPE") == "lambda-managed-instances"
    return bool(os.environ.get("AWS_LAMBDA_FUNCTION_NAME")) and not is_managed


class Request:
    """Collects a request's branches, calls and callbacks, and decides whether they may commit.

    Several application threads or tasks may use one request concurrently.
    """

    is_caller = False
    in_test_mode = False
    defers_durable_blocks = False  # the route's option

    def __init__(
        self, runtime: Runtime, header: TransactionHeader, keys: Sequence[str], isolation: Isolation | None, limit: str
    ) -> None:
        """``keys`` are the signing keys, and ``limit`` describes the timeout for use in error messages."""
        for install in guard_installers:
            install()

        self.runtime = runtime
        self.header = header
        self.id = header.id
        self.state = RunState(runtime, header, keys, isolation, limit)
        self.state.in_caller = self.is_caller
        # A service tells its caller which databases it has read, because a later write to one of them could cause a
        # lost update (see ``check_protected_reads``). This is unnecessary when a hold is being prepared, because no
        # write can follow. It is also unnecessary in a serializable run, where even read-only branches are prepared and
        # checked for conflicts.
        self.state.reports_reads = not self.is_caller and header.end != "prepare" and not header.serializable

        # The request's branches. Each is wrapped in a Scheduler, which shares the branch's connection among the
        # application's local transactions.
        self.schedulers: dict[Database, Scheduler] = {}
        self.receipts: list[str] = []  # returned by outgoing calls
        # Whether the request has called another service, successfully or not.
        self.called = False
        self.call_log = CallLog()
        self.calls_in_progress = 0
        # Whether a called service has written, or a payload was added.
        self.wrote_elsewhere = False
        self.omitted = ""  # the first declined call whose write was discarded; see ``declined``
        # In a serializable run, each branch's reads are *validated* (checked for conflicts) when it is prepared (L17).
        # True if a called service's reads will miss that check, for example because the service rolled back.
        self.has_unvalidated_reads = False

        self.hold: Hold | None = None  # the hold that keeps this request's branches for the next call
        # The latest ticket of each service, to send with outgoing calls. None if the request does not use holds.
        self.tickets = None if header.tickets is None else dict(header.tickets)
        # The tickets that this request's calls returned. A service passes them back to its own caller.
        self.changed_tickets: Tickets = {}
        self.begun_holds: list[RemoteHold] = []  # downstream holds that this request must prepare or drop
        self.unwanted_holds: list[RemoteHold] = []  # holds to drop because the call failed after a redirect
        # With holds, calls wait in this queue, because each needs the tickets that the previous one returns.
        self.call_queue = WaitQueue()

        self.state.second_call_advice = HOLD_OR_INDEPENDENT if header.tickets is None else REPEATED_OR_SHARED

        # A Scope represents one of the application's local transactions or savepoints.
        self.open_scopes: set[Scope] = set()
        # The scopes during which another service wrote or a payload was added. A local rollback cannot undo that work,
        # so the run fails if one of these scopes rolls back.
        self._scopes_with_remote_writes: set[Scope] = set()
        # Each callback, with the scopes in which it was registered.
        self._callbacks: list[tuple[PendingCallback, set[Scope]]] = []

        # State and hooks for the adapters.
        self.storage: dict[object, Any] = {}
        self.after_run: list[Callable[[bool], Awaitable[None]]] = []  # in a caller; called with True after a commit
        self.after_response: list[Callable[[], object]] = []  # in a service; called when the request has ended
        self.retry_obstacle = ""  # why a retry would behave differently from this run, or ""

        self._timer = runtime.later(header.timeout_ms / 1000, lambda: self.abandon(self.state.timeout))

    @property
    def branches(self) -> list[Branch]:
        return [scheduler.branch for scheduler in list(self.schedulers.values())]

    def join(self, database: Database, lease: Callable[[float], Lease]) -> Scheduler:
        """Return the scheduler for the request's branch in a database. On first use, connect with ``lease``."""
        hold = self.hold
        with self.state.mutex:
            self.state.check()
            if database not in self.schedulers:
                # Continue the branch that an earlier call left in the hold, or create a new one.
                held, step = (hold.take(self.state, database), hold.next_step) if hold else (None, None)
                self.schedulers[database] = held or Scheduler(new_branch(self.state, database, step, self.in_test_mode))

                # Note whether the request or its hold already uses another pool for the same database. If so, the
                # database will refuse the run's second branch, and the error message should name the other pool as the
                # cause.
                used = [*self.schedulers, *(hold.databases() if hold else ())]
                self.schedulers[database].branch.twin = next(filter(database.is_twin_of, used), None)
            scheduler = self.schedulers[database]

        # Holds may occupy only part of a pool, so a held branch must first wait for a free slot.
        if hold:
            lease = functools.partial(lease_for_hold, self.state, database, hold.max_holds, lease)

        # The wait for a connection is normally kept short, because it could be part of a deadlock. If a caller has no
        # other branch and has made no calls, its run holds no locks, so it can safely wait until the run times out.
        scheduler.branch.connect(lease, holds_no_locks=self.is_caller and len(self.schedulers) == 1 and not self.called)
        return scheduler

    def adopt(self, work: HeldWork) -> None:
        """Take over a hold's work, in order to prepare it or roll it back."""
        self.schedulers.update(work.schedulers)
        self.begun_holds += work.begun_holds
        self._callbacks += [(callback, set()) for callback in work.callbacks]

    def add_payload(self, participant: str, payload: object) -> None:
        raise Error(Problem("wrong-context", "only the caller can add a payload: return it to the caller"), self.id)

    def keep(self, receipts: list[str], tickets: Tickets) -> None:
        """Record the receipts and tickets returned by a call."""
        with self.state.mutex:
            self.receipts = list(dict.fromkeys(self.receipts + receipts))
            if self.tickets is not None:
                self.tickets |= tickets
                self.changed_tickets |= tickets
                if len(self.tickets) > MAX_TICKETS:
                    self.state.forbid(
                        Problem(
                            "transaction-too-large",
                            f"more than {MAX_TICKETS} services would hold work for this transaction: split it",
                        )
                    )

    def check_protected_reads(self) -> Failure | None:
        """Fail the run if it has read a database in one branch and written to it in another (L3).

        Suppose one call reads a balance at REPEATABLE READ in PostgreSQL, and a second call writes the new balance. At
        this isolation level, the database normally rejects the write if someone else has changed the balance since the
        read. Such a read is called *protected*. Here, however, the first call's branch has already ended, so the
        database would let the second call overwrite the change.

        Return the recorded failure, or None if the check passes.
        """
        participants = self.state.protected_reads.intersection(map(participant_of, self.all_receipts()))
        if not participants:
            return None

        advice = self.call_log.advice_after_protected_read(min(participants))
        # With holds, the read and the write would normally share a transaction. But if service A calls service B and
        # then fails, B's hold may be rolled back. The next call to B then begins a new transaction.
        if self.header.tickets is not None:
            advice = (
                "a failed call may have ended the hold of a downstream service, so run the whole transaction again "
                f"instead of continuing after that call. Otherwise, {advice}"
            )

        message = Problem(
            "second-call",
            f"second call to participant {min(participants)}: one call read from that database and another wrote to "
            f"it, so the isolation level cannot prevent a lost update: {advice}",
        )
        failure = Failure(SecondCallError, message, participant=min(participants))
        self.state.fail(failure)
        return failure

    def note_remote_write(self, scopes: Iterable[Scope]) -> None:
        """Record a write by a service or payload. A rollback of the enclosing local transactions cannot undo it."""
        with self.state.mutex:
            self.wrote_elsewhere = True
            for scope in scopes:
                scope.has_remote_writes = True
                self._scopes_with_remote_writes.add(scope)

    def add_callback(self, callback: Callback, scopes: Iterable[Scope] = (), on_rollback: bool = False) -> None:
        """Register a callback that runs if the run commits and none of the scopes rolled back.

        With ``on_rollback``, it runs instead if the run or any of the scopes rolls back.
        """
        self.state.check()
        if not self.is_caller and _freezes_after_response():
            raise self.state.forbid(
                Problem(
                    "lambda-callback",
                    "a service's callback runs after the response, when AWS Lambda has frozen the process, so it "
                    "could be lost: enqueue a job in the database (see docs/guides/job-queues.md), or move the "
                    "callback or the background task to the caller",
                )
            )

        for decorate in callback_decorators:
            callback = decorate(callback)

        with Bound(ENCLOSED):
            variables = copy_context()  # the application may keep its tenant in a context variable
        pending = PendingCallback(lambda: self.runtime.call_back(callback, variables), on_rollback)
        self._callbacks.append((pending, self.open_scopes.intersection(scopes)))

    def callbacks(self) -> list[PendingCallback]:
        """Return the callbacks that may still run.

        If a callback was registered in a local transaction that has rolled back, that transaction's work is undone even
        if the run commits. In that case, an ``after_commit`` callback is omitted, and an ``after_rollback`` callback is
        marked as ``undone``, which makes it run after either outcome.
        """
        marked = [
            replace(callback, undone=True) if any(scope.rolled_back for scope in scopes) else callback
            for callback, scopes in self._callbacks
        ]
        return [callback for callback in marked if callback.on_rollback or not callback.undone]

    def count_callbacks(self) -> int:
        """Count all registered callbacks, including those cancelled by a local rollback."""
        return len(self._callbacks)

    def take_callbacks(self) -> list[PendingCallback]:
        """Remove and return the callbacks, so that each runs at most once."""
        callbacks, self._callbacks = self.callbacks(), []
        return callbacks

    def own_receipts(self) -> list[str]:
        return [branch.receipt for branch in self.branches if branch.receipt]

    def all_receipts(self) -> list[str]:
        return self.receipts + self.own_receipts()

    async def abandon(self, failure: Failure) -> None:
        """Roll back while the application's code is still running."""
        with self.state.mutex:
            if self.state.voted:
                return
            self.state.fail(self.state.failure or failure)
        for branch in self.branches:
            await branch.run(branch.abandon)

    async def vote(self, succeeded: bool) -> bool:
        """End the request, and prepare its branches if it may commit. Return whether all are prepared."""
        self._stop_work(succeeded)
        try:
            if succeeded:
                await self._prepare()
        except BaseException:  # an interruption must not leave rows locked until the timeout
            await self.close(commit=False)
            raise
        return await self._conclude(succeeded)

    async def suspend(self, hold: Hold, succeeded: bool) -> tuple[str | None, Tickets, bool]:
        """End the request, and hand its branches over to the hold.

        A failed request's writes are undone, but its branches stay open too. For example, a caller may create a
        resource because a GET returned 404, and that read and the later write must share one database transaction.

        Returns:
            The step's name (None if there is nothing to hold), the downstream tickets to pass on, and whether the
                request was read-only.
        """
        self._stop_work(succeeded)
        if succeeded:
            self._run_final_checks()

        wrote = [await each.branch.run(each.end_call, succeeded) for each in self.schedulers.values()]
        if succeeded:
            # Check again: ``end_call`` waits for other threads' local transactions, and one may have rolled back.
            self._run_final_checks()

        # If the request failed, any writes by the services that it called must not commit. Withhold those services'
        # tickets, and let _conclude drop the holds that the request began.
        tickets: Tickets = {}
        holds: list[RemoteHold] = []
        with self.state.mutex:
            if succeeded or not (self.wrote_elsewhere or self.calls_in_progress):
                tickets = self.changed_tickets
                holds, self.begun_holds = self.begun_holds, []
            else:
                self.has_unvalidated_reads = True  # once those calls are rolled back, their reads cannot be checked

        callbacks = self.take_callbacks() if succeeded else []
        read_only = not succeeded or not (any(wrote) or self.wrote_elsewhere or callbacks)
        step = hold.add_step(self.state, self.schedulers, callbacks, holds)

        # The hold has taken over the branches, so they are not rolled back here, even if the handler failed.
        await self._conclude(succeeded=True)
        return step, tickets, read_only

    async def end_and_ask_if_read_only(self) -> bool:
        """End the application's work, and return whether it left nothing to commit. ``vote`` may still follow."""
        self._stop_work(succeeded=True)
        wrote = [
            await each.branch.run(each.branch.request_has_written, each.ending_transactions())
            for each in self.schedulers.values()
        ]
        return not (any(wrote) or self.wrote_elsewhere or self.callbacks())

    def _stop_work(self, succeeded: bool) -> None:
        """Reject all further statements and calls."""
        with self.state.mutex:
            self.state.ended = True
            # An unfinished call may already have returned data, for example in a redirect. The reads that produced this
            # data will not be checked for serialization conflicts.
            self.has_unvalidated_reads |= self.calls_in_progress > 0
            if succeeded and self.calls_in_progress:  # the call's receipts would arrive too late
                self.state.forbid(
                    Problem("call-in-progress", "a call is still in progress: wait for all calls before you return")
                )

    async def _prepare(self) -> None:
        """Prepare the holds in other services, and then the request's own branches."""
        self._run_final_checks()
        await self._prepare_holds()
        if not self.is_caller:  # check in advance, because a branch that MySQL has prepared must wait for the agent
            self._check_size(len(self.receipts) + sum(branch.is_open for branch in self.branches))
        if not self.state.failure:
            await run_concurrently(self.runtime, self.branches, self._prepare_branch)

        # Check again: the prepare waits for local transactions in other threads or tasks, and one may have rolled back.
        self._run_final_checks()

    def _prepare_branch(self, branch: Branch) -> None:
        if not self.state.failure:
            # ``ending_transactions`` ends any local transactions that are still open, and locks the connection.
            prepare(branch, self.schedulers[branch.database].ending_transactions())

        # If a serializable run has failed, roll this branch back immediately to avoid a deadlock (L17). Suppose that a
        # concurrent transaction T is waiting for this branch. Another of the run's branches may need T to end before it
        # can finish preparing. Neither can proceed until this branch is rolled back.
        if self.state.failure and self.header.serializable:
            branch.end(commit=False)

    async def _prepare_holds(self) -> None:
        """Ask each service in which this request began a hold to prepare it, and collect the receipts.

        A hold stays in ``begun_holds`` until it is prepared, so that ``_conclude`` drops it after a failure.
        """
        while self.begun_holds and self.state.may_commit():
            await self.begun_holds[0].prepare(self.state, self.tickets, self.keep)
            if self.state.may_commit():
                del self.begun_holds[0]

        # Every ticket represents work that the application saw succeed. Committing without its receipts would commit
        # only part of the transaction.
        unprepared = [name for name, ticket in (self.tickets or {}).items() if ticket != DONE]
        if self.is_caller and unprepared:
            self.state.forbid(
                Problem(
                    "hold-not-prepared",
                    f"the service {unprepared[0]} did not prepare the work that it holds: every service in the call "
                    "chain must use a library that supports holds, and have a unique name",
                )
            )

    async def _conclude(self, succeeded: bool) -> bool:
        """Make the request's result final, and roll back if the request has failed."""
        # Roll back any downstream holds that this request is still responsible for. Each response lists the databases
        # that were read in that hold. A service must wait for these lists and pass them on to its caller, which needs
        # them for ``check_protected_reads``. This applies even if the request has failed, because the run may continue.
        if not self.is_caller:
            await drop_and_continue(self.state, self.unwanted_holds, self.runtime)
            await drop_and_continue(self.state, self.begun_holds, self.runtime)

        with self.state.mutex:
            succeeded = self.state.may_commit() and succeeded
            # Setting ``voted`` makes the result final and disables the timeout handler. If the request has failed, the
            # flag is not set until the rollback has finished. A running statement could block the rollback, and the
            # timeout handler must still be able to interrupt that statement.
            self.state.voted = succeeded

        if not succeeded:
            await self.close(commit=False)
            self.state.voted = True
        self._timer.cancel()

        await drop_holds(self.state, self.unwanted_holds + self.begun_holds)
        return succeeded

    def _run_final_checks(self) -> None:
        """Fail the run if the request's work must not commit, even though the application reported success."""
        for check in self.state.before_vote:
            check()

        if any(scope.rolled_back for scope in list(self._scopes_with_remote_writes)):
            self.state.forbid(
                Problem(
                    "rollback-around-call",
                    "a local transaction or savepoint was rolled back, but a call or payload inside it cannot be "
                    "undone separately: let the whole request fail, or make the call outside any local transaction "
                    "that may roll back",
                )
            )
        self._check_size(len(self.all_receipts()))
        self.check_protected_reads()

    def _check_size(self, branches: int) -> None:
        if branches > MAX_RECEIPTS:
            self.state.forbid(
                Problem("transaction-too-large", f"the request has more than {MAX_RECEIPTS} branches: merge some calls")
            )

    async def close(self, commit: bool | None = None) -> bool:
        """Settle the prepared branches unless ``commit`` is None, and release the connections.

        Return True if no branch remains to be settled.
        """
        try:
            unfinished = [branch for branch in self.branches if branch.needs_ending(commit)]
            if len(unfinished) > 1:
                await run_concurrently(self.runtime, unfinished, lambda branch: branch.end(commit))
            return await self._close_branches(commit)
        except BaseException:  # an interruption in one branch must not leak the connections of the others
            await self._close_branches(commit)
            raise

    async def _close_branches(self, commit: bool | None) -> bool:
        """Close the branches one by one.

        Worker threads are not used, because Django and pool listeners expect connections to be returned on the
        request's own thread.
        """
        return all([await branch.run(branch.close, commit) for branch in self.branches])

    async def run_callbacks(self, committed: bool) -> None:
        await run_callbacks(self.take_callbacks(), committed, self.id)
