"""A hold: the open branches of one run in one service, between the calls of that run (H3 and H6).

A branch belongs either to the hold or to the request in progress, which takes it at its first use. Each time it
changes hands it becomes a new object, so the sessions and cursors of an earlier handler cannot reach the connection.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ._callbacks import PendingCallback
from ._headers import random_name
from ._request import Request, lost_hold
from ._runtime import WaitQueue

if TYPE_CHECKING:
    from ._branch import Branch
    from ._database import Database
    from ._holder import Holder
    from ._tickets import RemoteHold

_MAX_STEPS = 256
_CHECK_INTERVAL = 1.0
_ENDED = "the service has rolled back the earlier calls, after a timeout, a cancelled call or a lost connection"


@dataclass
class _Step:
    """One execution of a call, with what must be forgotten if its response has not arrived."""

    name: str
    callbacks: list[PendingCallback]
    begun_holds: list[RemoteHold]


class Hold:
    def __init__(self, first: Request, max_holds: int | None, holder: Holder, on_end: Callable[[Hold], None]) -> None:
        self.first = first
        self.max_holds = max_holds
        self.issued: set[str] = set()  # the names of all steps, also the forgotten ones
        self.storage: dict[object, Any] = {}  # for the modules of the ORMs

        self._holder = holder
        self._on_end = on_end
        self._mutex = threading.Lock()  # never held while waiting
        self._steps: list[_Step] = []
        self._branches: dict[Database, Branch] = {}
        self._ended = False

        self._queue = WaitQueue()
        self._turn = self._queue.join()
        self._request: Request | None = first
        self._schedule_check()

    @property
    def next_step(self) -> int:
        """The number of the call in progress, from 0."""
        return len(self._steps)

    async def enter(self, request: Request, step: str) -> None:
        """Wait for the request in progress, and roll back to the end of a step. If that fails, so does the request."""
        turn = self._queue.join()
        try:
            await request.runtime.until(turn, request.remaining())
        except BaseException:
            self._queue.leave(turn)
            raise

        if not turn.done():
            self._queue.leave(turn)
            request.fail(lost_hold("an earlier call of the transaction is still running"))
            return

        self._turn, self._request, request.hold = turn, request, self
        names = [each.name for each in self._steps]
        if step in names:
            await self._rewind(request, names.index(step) + 1)
        else:
            request.fail(lost_hold(_ENDED if self._ended else "a repeated call has replaced the work of this ticket"))

    def take(self, request: Request, database: Database) -> Branch | None:
        """Hand a branch to the request in progress. Return None if no earlier call has used that database."""
        with self._mutex:
            ended, branch = self._ended, self._branches.pop(database, None) if not self._ended else None
        if ended:  # a new branch would not see the earlier calls
            raise request.fail(lost_hold(_ENDED))
        return branch.hand_over(request) if branch else None

    def take_all(self, request: Request) -> None:
        """Give the work of all steps to the request that prepares it."""
        with self._mutex:
            ended = self._ended
            branches, self._branches = self._branches, {}
            steps, self._steps = self._steps, []
        if ended:
            request.fail(lost_hold(_ENDED))

        request.branches.update({database: branch.hand_over(request) for database, branch in branches.items()})
        for step in steps:
            request.begun_holds += step.begun_holds
            request.adopt_callbacks(step.callbacks)

    @property
    def has_branches(self) -> bool:
        return bool(self._branches)

    def add_step(self, request: Request, callbacks: list[PendingCallback], begun_holds: list[RemoteHold]) -> str | None:
        """Keep the work of a request. Return the name of its step, or None if there is nothing to hold."""
        self._take_back(request)
        if not (self._steps or self._branches or begun_holds or self._ended):
            return None
        if len(self._steps) >= _MAX_STEPS:
            request.forbid(f"a transaction can call one service at most {_MAX_STEPS} times: merge some calls")

        step = _Step(random_name(16), callbacks, begun_holds)
        with self._mutex:
            ended = self._ended
            self._steps.append(step)
            self.issued.add(step.name)
        if ended:
            request.fail(lost_hold(_ENDED))
        return step.name

    def _take_back(self, request: Request) -> None:
        with request.mutex:
            if request.failure:  # its timer may be closing them
                return
            for database, branch in list(request.branches.items()):
                if branch.begun:
                    del request.branches[database]
                    with self._mutex:
                        self._branches[database] = branch.hand_over(request)

    async def _rewind(self, request: Request, count: int) -> None:
        """Undo all but that many steps."""
        await self.forget(count)
        for branch in list(self._branches.values()):
            if branch.has_steps_from(count) and not await branch.run(branch.rewind, count):
                request.fail(lost_hold(_ENDED))
        if self._ended:
            request.fail(lost_hold(_ENDED))

    async def forget(self, count: int) -> None:
        """Keep that many steps, and end the holds that later ones have begun.

        While a step is left, all branches stay open with their snapshots: a service in between may have turned the
        reads of a forgotten step into a 404, on which the caller relies.
        """
        with self._mutex:
            forgotten, self._steps = self._steps[count:], self._steps[:count]
            branches = [] if count else [self._branches.pop(database) for database in list(self._branches)]

        for branch in branches:
            await branch.run(branch.close, False)
        self._holder.report_rollback(self.first, [callback for step in forgotten for callback in step.callbacks])
        await self.first.drop_holds([hold for step in forgotten for hold in step.begun_holds])

    async def leave(self, request: Request) -> None:
        """Let the next request in."""
        self._request = None
        try:
            if request.failure or self._ended or not self._steps:
                await self.end()
        finally:
            self._queue.leave(self._turn)

    async def drop(self, request: Request) -> None:
        """End the hold. The request that asks for it must report its protected reads, and drop the holds behind it."""
        with self._mutex:
            was_idle = not (self._ended or self._request)
            self._ended = True
            if was_idle:
                request.branches = {database: branch.hand_over(request) for database, branch in self._branches.items()}
                request.begun_holds = [hold for step in self._steps for hold in step.begun_holds]
                request.adopt_callbacks([callback for step in self._steps for callback in step.callbacks])
                self._branches, self._steps = {}, []

        if not was_idle:  # the branches are gone, or with a call that is cut off, so their reads stay unknown
            request.fail(lost_hold(_ENDED))
        await self.end()
        await request.close(commit=False)
        self._holder.report_rollback(request, request.take_callbacks())

    async def end(self) -> None:
        """Roll back whatever is not prepared. This does not wait for a handler, which may be stuck."""
        with self._mutex:
            self._ended = True
        self._timer.cancel()

        if request := self._request:
            await request.abandon(lost_hold(_ENDED))
        else:
            self._on_end(self)  # a running handler keeps its thread, and comes here again through leave
        await self.forget(0)

    def _schedule_check(self) -> None:
        self._timer = self.first.runtime.later(min(_CHECK_INTERVAL, self.first.remaining()), self._check)

    async def _check(self) -> None:
        """End the hold at its timeout, or free its places in the pools soon after an agent has ended a session."""
        if self.first.remaining() <= 0:
            if request := self._request:
                await request.time_out()
            await self.end()
            return

        turn = self._queue.join()
        try:
            idle_branches = list(self._branches.values()) if turn.done() else []
            if not all([await branch.run(branch.ping) for branch in idle_branches]):
                await self.end()
        finally:
            self._queue.leave(turn)

        if not self._ended:
            self._schedule_check()
