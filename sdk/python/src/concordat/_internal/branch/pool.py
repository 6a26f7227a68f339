"""The interface of a wrapped pool, which the adapters of the ORMs implement."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from concurrent import futures
from contextlib import AbstractContextManager
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from ..context import OUTSIDE, Bound
from ..runtime import Runtime, WaitQueue
from ..wire.names import PARTICIPANT
from .dialect import Dialect
from .driver import Lease, query
from .state import RunState

T = TypeVar("T")


class Database:
    """An adapter says how to take a connection, and how to wait if its driver does not block the thread."""

    blocks = True

    def __init__(self, dialect: Dialect, participant: str | None, refusal: str) -> None:
        """The refusal is the error at the first use in a transaction, if the dialect is UNSUPPORTED."""
        if participant is not None and not re.fullmatch(PARTICIPANT, participant):
            raise ValueError(f"participant must be 1 to 64 of [a-z0-9-], not {participant!r}")
        self.dialect = dialect
        self.participant = participant
        self.refusal = refusal
        self.held_branches = WaitQueue()
        self.address: tuple[object, ...] | None = None  # the server and the database, if the configuration names them

        # What its branches remember for each other.
        self.name = ""  # of the database, if the routines are named after it
        self.is_mariadb = False  # known once the name is
        # A restart or failover makes a receipt outdated, but also ends the driver's connection, which is its key.
        self.last_receipts: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        self.reported_participant = participant or ""
        # Set for good once begin_branch has said that the table concordat.setting has a row. A copy shares it.
        self.lists_settings = threading.Event()

    def lease(self, wait: float) -> Lease:
        """Take a connection within that many seconds, or raise PoolTimeoutError."""
        raise NotImplementedError

    def pool_size(self) -> int | None:
        """Return the most connections that the pool opens, or None if it has no limit."""
        return None

    def is_twin_of(self, other: Database) -> bool:
        """Return whether the configuration shows that both are pools for one participant."""
        is_same = self.address and (self.address, self.participant) == (other.address, other.participant)
        return bool(is_same) and other is not self

    def explain_twin(self, other: Database) -> str:
        """Return the error for a request that uses both twins, in the framework's terms."""
        raise NotImplementedError

    def new_lock(self, state: RunState) -> AbstractContextManager[object]:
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
        return self.dialect.interrupter(connection)

    async def run(self, runtime: Runtime, function: Callable[[], T]) -> T:
        """Call a function that uses a connection."""
        return await runtime.block(function)

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a statement on any connection of the pool."""
        with Bound(OUTSIDE):
            lease = self.lease(1.0)
            try:
                rows = query(lease.connection, sql)
            except BaseException:
                lease.discard()
                raise
            lease.release()
        return rows
