"""A hold: the branches that a service keeps open between the calls of one run (H3 and H6).

The hold records each completed call as a *step*. The response carries the step's name in a *ticket*, which the next
call presents. Suppose that the response to step 2 is lost, and the caller repeats the call with the ticket from step 1.
The hold then rolls back step 2 first, so that the work is not applied twice.

A call uses the hold in this order:

1. ``enter`` waits until the previous call has left, and ``rewind`` undoes steps newer than the ticket. The first call
   skips both, because it creates the hold.
2. ``take`` gives the call a branch when its handler first uses that database.
3. ``add_step`` takes the branches back, and ``leave`` admits the next call.

The final request calls ``take_all`` to prepare the work, or ``drop`` to roll it back. If the handlers have called other
services, the holds in those services (the *downstream* holds) end together with this one.

Each branch is wrapped in a Scheduler, which manages the application's local transactions. Every transfer of a branch
between the hold and a request (``hand_over``) creates new objects and disables the old ones, so that sessions and
cursors left over from an earlier handler cannot reach the connection.
"""

import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from ..branch.branch import Branch
from ..branch.pool import Database
from ..branch.scope import RunState
from ..localtx.overlap import Scheduler
from ..runtime import WaitQueue
from ..wire.failure import Failure, lost_hold
from ..wire.names import random_name
from ..wire.problem import Problem
from .pending import PendingCallback
from .remote_hold import RemoteHold, drop_holds

_MAX_STEPS = 256
_CHECK_INTERVAL = 1.0
_ENDED = "the service rolled back the earlier calls, after a timeout, a cancelled call or a lost connection"

Abandon = Callable[[Failure], Awaitable[None]]  # rolls back the branches of a request whose handler is still running


@dataclass
class HeldWork:
    """The combined work of all calls, handed to the request that ends the hold."""

    schedulers: dict[Database, Scheduler] = field(default_factory=dict)
    begun_holds: list[RemoteHold] = field(default_factory=list)
    callbacks: list[PendingCallback] = field(default_factory=list)


@dataclass
class _Step:
    """One execution of a call, with the callbacks and downstream holds to discard if its response was lost."""

    name: str
    callbacks: list[PendingCallback]
    begun_holds: list[RemoteHold]


class Hold:
    """Owns a run's open branches between calls, and admits one request at a time.

    To avoid depending on the request layer, a hold sees a request only as a RunState and an Abandon function.
    """

    def __init__(
        self,
        first: RunState,
        abandon: Abandon,
        max_holds: int | None,
        report_rollback: Callable[[list[PendingCallback]], object],
        on_end: Callable[[Hold], None],
    ) -> None:
        """Create a hold on behalf of its first call, which gets exclusive use without calling ``enter``.

        ``first`` is that call's state, whose timeout applies to the whole hold. ``report_rollback`` receives the
        callbacks of steps that are rolled back. ``on_end`` unregisters the hold.
        """
        self.first = first
        self.max_holds = max_holds
        self.issued: set[str] = set()  # the names of all steps, including those that were rolled back
        self.storage: dict[object, Any] = {}  # adapter state that must last as long as the hold

        self._report_rollback = report_rollback
        self._on_end = on_end
        self._mutex = threading.Lock()  # never held while waiting
        self._steps: list[_Step] = []
        # The open branches, except for those that the current request has taken.
        self._branches: dict[Database, Scheduler] = {}
        self._ended = False

        # The requests that want to use the hold. Each entry is a future that completes when it reaches the front.
        self._queue = WaitQueue()
        # The queue entry of the request that is using the hold.
        self._current_entry = self._queue.join()
        self._abandon: Abandon | None = abandon  # aborts the current request; None between requests
        self._schedule_check()

    @property
    def next_step(self) -> int:
        """The zero-based index of the current call."""
        return len(self._steps)

    async def enter(self, state: RunState, abandon: Abandon) -> bool:
        """Wait for exclusive use of the hold.

        If this returns True, call ``leave`` afterwards. False means that the wait timed out, and a failure has been
        recorded in ``state``.
        """
        entry = self._queue.join()
        try:
            await state.runtime.until(entry, state.remaining())
        except BaseException:
            self._queue.leave(entry)
            raise

        if not entry.done():
            self._queue.leave(entry)
            state.fail(lost_hold("an earlier call in this transaction is still running"))
            return False

        self._current_entry, self._abandon = entry, abandon
        return True

    async def rewind(self, state: RunState, step: str) -> None:
        """Roll back everything after the named step. If that is impossible, record a failure in ``state``."""
        names = [each.name for each in self._steps]
        if step not in names:
            state.fail(
                lost_hold(_ENDED if self._ended else "a repeated call replaced the work that this ticket refers to")
            )
            return

        count = names.index(step) + 1
        await self.forget(count)
        for branch in self._idle_branches():
            if branch.has_steps_from(count) and not await branch.run(branch.rewind, count):
                state.fail(lost_hold(_ENDED))
        if self._ended:
            state.fail(lost_hold(_ENDED))

    def databases(self) -> list[Database]:
        """Return the databases of the held branches that the current request has not taken over."""
        with self._mutex:
            return list(self._branches)

    def take(self, state: RunState, database: Database) -> Scheduler | None:
        """Transfer a branch to the current request. Return None if no earlier call used the database."""
        with self._mutex:
            ended = self._ended
            scheduler = None if ended else self._branches.pop(database, None)
        if ended:  # a new branch would not see the work of the earlier calls
            raise state.fail(lost_hold(_ENDED))
        return scheduler.hand_over(state, self.next_step) if scheduler else None

    def take_all(self, state: RunState) -> HeldWork:
        """Transfer all held work to the request that will prepare it."""
        with self._mutex:
            ended, work = self._ended, self._take_work(state)
        if ended:
            state.fail(lost_hold(_ENDED))
        return work

    def drop(self, state: RunState) -> HeldWork:
        """Transfer all held work to the request that will roll it back. That request must then call ``end``.

        The run may continue after the rollback, which creates a risk of lost updates. Suppose that the run read a
        balance in this hold, and later writes a new balance in another branch. The database cannot tell that the write
        depends on the read. The response therefore lists the databases that are at risk, and the run fails if it later
        writes to one of them.
        """
        with self._mutex:
            was_idle = not (self._ended or self._abandon)
            self._ended = True
            if was_idle:
                return self._take_work(state)

        # The hold has already ended, or a call is still using its branches. Either way, the library cannot query the
        # branches to find out which databases are at risk. A lost update could go undetected, so the run must not
        # continue.
        state.fail(lost_hold(_ENDED))
        return HeldWork()

    def _take_work(self, state: RunState) -> HeldWork:
        branches, self._branches = self._branches, {}
        steps, self._steps = self._steps, []
        return HeldWork(
            {database: scheduler.hand_over(state) for database, scheduler in branches.items()},
            [hold for step in steps for hold in step.begun_holds],
            [callback for step in steps for callback in step.callbacks],
        )

    def _idle_branches(self) -> list[Branch]:
        return [scheduler.branch for scheduler in list(self._branches.values())]

    @property
    def has_branches(self) -> bool:
        return bool(self._branches)

    def add_step(
        self,
        state: RunState,
        schedulers: dict[Database, Scheduler],
        callbacks: list[PendingCallback],
        begun_holds: list[RemoteHold],
    ) -> str | None:
        """Record a finished request as a step, and move its open branches from ``schedulers`` to the hold.

        Return the step's name, or None if there is nothing to hold.
        """
        self._take_back(state, schedulers)

        # No ticket is needed if no call has left any work. If the hold has ended, fall through and fail the run.
        if not (self._steps or self._branches or begun_holds or self._ended):
            return None
        if len(self._steps) >= _MAX_STEPS:
            state.forbid(
                Problem(
                    "transaction-too-large",
                    f"a transaction can call one service at most {_MAX_STEPS} times: merge some calls",
                )
            )

        step = _Step(random_name(16), callbacks, begun_holds)
        with self._mutex:
            ended = self._ended
            self._steps.append(step)
            self.issued.add(step.name)
        if ended:
            state.fail(lost_hold(_ENDED))
        return step.name

    def _take_back(self, state: RunState, schedulers: dict[Database, Scheduler]) -> None:
        """Move the request's branches to the hold, skipping any that never began a database transaction."""
        with state.mutex:
            if state.failure:  # the request's timeout handler may be closing the branches
                return
            for database, scheduler in list(schedulers.items()):
                if scheduler.branch.has_begun:
                    del schedulers[database]
                    with self._mutex:
                        self._branches[database] = scheduler.hand_over(state)

    async def forget(self, count: int) -> None:
        """Discard all but the first ``count`` steps, run their rollback callbacks, and drop their downstream holds.

        If ``count`` is 0, the branches are rolled back and closed too. Otherwise, the branches stay open and keep their
        snapshots, and ``rewind`` undoes the discarded writes.

        The snapshots are kept because the run may still depend on data from a discarded step. Suppose that service A
        calls this service to look up a row, and then responds with 404. A's response does not pass on our ticket, so
        the lookup step is discarded. The run may nevertheless act on the 404.
        """
        with self._mutex:
            forgotten, self._steps = self._steps[count:], self._steps[:count]
            branches = [] if count else [self._branches.pop(database).branch for database in list(self._branches)]

        for branch in branches:
            await branch.run(branch.close, False)
        self._report_rollback([callback for step in forgotten for callback in step.callbacks])
        await drop_holds(self.first, [hold for step in forgotten for hold in step.begun_holds])

    async def leave(self, state: RunState) -> None:
        """Admit the next request. End the hold first if the run has failed or there is nothing to hold."""
        self._abandon = None
        try:
            if state.failure or self._ended or not self._steps:
                await self.end()
        finally:
            self._queue.leave(self._current_entry)

    async def end(self) -> None:
        """Roll back everything that is not prepared, without waiting for a running handler, which may be stuck."""
        with self._mutex:
            self._ended = True
        self._timer.cancel()

        if abandon := self._abandon:
            await abandon(lost_hold(_ENDED))
        else:
            # Each hold reserves one of the server's threads. Release that thread only if no handler is running;
            # otherwise ``leave`` calls this method again when the handler has finished.
            self._on_end(self)
        await self.forget(0)

    def _schedule_check(self) -> None:
        self._timer = self.first.runtime.later(min(_CHECK_INTERVAL, self.first.remaining()), self._check)

    async def _check(self) -> None:
        """Periodically check whether the hold has timed out or lost a connection, and end it if so.

        If a run ends without notifying this service, the database's agent terminates the hold's sessions. The service
        notices this only when it uses a connection. Without a regular ping, the dead connections would stay checked out
        until the timeout.
        """
        if self.first.remaining() <= 0:
            if abandon := self._abandon:
                await abandon(self.first.timeout)
            await self.end()
            return

        # Ping only if the hold is free right now, because a running call may be using the connections.
        entry = self._queue.join()
        try:
            idle_branches = self._idle_branches() if entry.done() else []
            if not all([await branch.run(branch.ping) for branch in idle_branches]):
                await self.end()
        finally:
            self._queue.leave(entry)

        if not self._ended:
            self._schedule_check()
