"""A wrapped pool."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from concurrent import futures
from contextlib import AbstractContextManager
from typing import Any, Literal, TypeVar
from weakref import WeakKeyDictionary

from ._branch import Branch
from ._driver import Lease, query
from ._errors import NoTransactionError
from ._headers import PARTICIPANT
from ._mysql import MySQLBranch
from ._postgres import PostgresBranch
from ._request import LOCAL, Bound, Request, context
from ._runtime import Runtime, WaitQueue
from ._testmode import OrdinaryBranch

T = TypeVar("T")
Dialect = Literal["postgres", "mysql", "other"]


def check_strict() -> None:
    """Refuse work that is neither in a run nor local."""
    if context.get() is None:
        raise NoTransactionError(
            "this database is strict, and the work is outside a transaction: give a thread its context with "
            "contextvars.copy_context().run, or mark the work with concordat.local()"
        )


class Database:
    """The module of an ORM says how to take a connection, and how to wait if its driver does not block the thread."""

    blocks = True

    def __init__(self, dialect: Dialect, participant: str | None, refusal: str) -> None:
        """The refusal is the error at the first use in a transaction, if the dialect is "other"."""
        if participant is not None and not re.fullmatch(PARTICIPANT, participant):
            raise ValueError(f"participant {participant!r} is not 1 to 64 of [a-z0-9-]")
        self.dialect = dialect
        self.participant = participant
        self._refusal = refusal
        self.mysql_name = ""  # known after the first branch
        self.held_branches = WaitQueue()

        # What the branches in PostgreSQL remember for each other.
        # A restart or failover makes a receipt outdated, but also ends the driver's connection, which is its key.
        self.last_receipts: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        self.reported_participant = participant or ""

    def lease(self, wait: float) -> Lease:
        """Take a connection within that many seconds, or raise PoolTimeoutError."""
        raise NotImplementedError

    def pool_size(self) -> int | None:
        """Return the most connections that the pool opens, or None if it has no limit."""
        return None

    def new_lock(self, request: Request) -> AbstractContextManager[object]:
        return threading.RLock()

    def worker(self) -> object:
        """Return what stands still while a statement waits: this thread or task."""
        return threading.current_thread()

    def wait(self, future: futures.Future[None], seconds: float) -> None:
        futures.wait([future], seconds)

    def note_unsent_statement(self) -> None:
        """Called for a statement that the library has carried out itself, so the driver does not see it."""

    def interrupter(self, connection: Any) -> Callable[[], object] | None:
        """Return what ends the statement that is about to run, if the driver can."""
        return connection.cancel if self.dialect == "postgres" else None

    async def run(self, runtime: Runtime, function: Callable[[], T]) -> T:
        """Call a function that uses a connection."""
        return await runtime.block(function)

    def join(self, request: Request, lease: Callable[[float], Lease]) -> Branch:
        """Return the request's branch. The first use takes its connection from ``lease``."""
        with request.mutex:
            request.check()
            if self not in request.branches:
                held = request.hold.take(request, self) if request.hold else None
                request.branches[self] = held or self._new_branch(request)
            branch = request.branches[self]
        branch.connect(lease)
        return branch

    def _new_branch(self, request: Request) -> Branch:
        if request.in_test_mode:
            return OrdinaryBranch(request, self)
        if self.dialect == "other":
            raise request.forbid(self._refusal)
        return (PostgresBranch if self.dialect == "postgres" else MySQLBranch)(request, self)

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a statement on any connection of the pool."""
        with Bound(LOCAL):
            lease = self.lease(1.0)
            try:
                rows = query(lease.connection, sql)
            except BaseException:
                lease.discard()
                raise
            lease.release()
        return rows
