"""The interface to a wrapped connection pool, implemented by each ORM adapter.

One Database object stands for a SQLAlchemy engine or a Django database alias. A branch uses it to acquire a connection,
and to wait in a way that suits the driver, whether blocking or asyncio. The object outlives individual transactions, so
it also caches facts that would otherwise cost each branch a round trip.
"""

import re
import threading
from collections.abc import Callable
from concurrent import futures
from contextlib import AbstractContextManager
from typing import Any
from weakref import WeakKeyDictionary

from ..context import OUTSIDE, Bound
from ..runtime import Runtime, WaitQueue
from ..wire.names import PARTICIPANT
from ..wire.problem import Problem
from .dialect import Dialect
from .driver import Lease, query
from .scope import RunState
from .sql_error import is_disconnection
from .tracked_settings import KnownSettings


class Database:
    """A connection pool. Adapters implement ``lease``, and override the waiting methods for asyncio drivers."""

    # True for a blocking driver, and False for an asyncio driver.
    blocks = True

    def __init__(self, dialect: Dialect, participant: str | None, refusal: Problem) -> None:
        """If the dialect is UNSUPPORTED, using the pool in a transaction fails with the message ``refusal``."""
        if participant is not None and not re.fullmatch(PARTICIPANT, participant):
            raise ValueError(f"participant must be 1 to 64 characters from [a-z0-9-], not {participant!r}")
        self.dialect = dialect
        self.participant = participant
        self.refusal = refusal
        # Limits how many of the pool's connections may stay in a transaction between calls.
        self.held_branches = WaitQueue()
        self.address: tuple[object, ...] | None = None  # the server and database, if known from the configuration

        # Information cached for all branches of this pool.
        self.name = ""  # the database's name, used in MariaDB and MySQL to locate Concordat's stored procedures
        self.is_mariadb = False  # set together with ``name``
        # In PostgreSQL, the last receipt issued on each driver connection. The next branch derives its own receipt from
        # it, instead of asking the database. A restart or failover makes the entry stale, but normally also closes its
        # connection, so the entry is not used again.
        self.last_receipts: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        # The participant name to use in failure reports: as configured, or else as last returned by the database.
        self.reported_participant = participant or ""
        self.known_settings = KnownSettings()
        self.storage: dict[object, Any] = {}  # for the higher layers; the copies of the pool share it

    def call(self, procedure: str) -> str:
        """Return a CALL for MariaDB or MySQL. The procedures for the database ``bank`` live in ``concordat_bank``."""
        return f"CALL `concordat_{self.name.replace('`', '``')}`.concordat_{procedure}"

    def lease(self, wait: float) -> Lease:
        """Acquire a connection within ``wait`` seconds, or raise PoolTimeoutError."""
        raise NotImplementedError

    def pool_size(self) -> int | None:
        """Return the pool's maximum number of connections, or None if it is unlimited."""
        return None

    def is_twin_of(self, other: Database) -> bool:
        """Return whether ``other`` is a different pool that is configured for the same participant.

        A request cannot use both pools, because a run may have only one branch in each database.
        """
        is_same = self.address and (self.address, self.participant) == (other.address, other.participant)
        return bool(is_same) and other is not self

    def explain_twin(self, other: Database) -> Problem:
        """Return the error message, in the framework's terms, for a request that uses both of these pools."""
        raise NotImplementedError

    def new_lock(self, state: RunState) -> AbstractContextManager[object]:
        """Return the lock that guards one branch's connection."""
        return threading.RLock()

    def worker(self) -> object:
        """Return the current thread or task.

        A statement sometimes waits for another local transaction to end. If both run on the same thread or task, that
        transaction cannot end during the wait. The library uses this value to detect that case and skip the wait.
        """
        return threading.current_thread()

    def wait(self, future: futures.Future[None], seconds: float) -> None:
        futures.wait([future], seconds)

    def note_unsent_statement(self) -> None:
        """Notify the adapter that the library emulated a statement instead of passing it to the driver."""

    def interrupter(self, connection: Any) -> Callable[[], object] | None:
        """Return a function that cancels the statement about to run, or None if the driver cannot cancel."""
        return self.dialect.interrupter(connection)

    async def run[T](self, runtime: Runtime, function: Callable[[], T]) -> T:
        """Call ``function``, which uses a connection, on a thread or task that suits the driver."""
        return await runtime.block(function)

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a statement on any connection of the pool."""
        with Bound(OUTSIDE):
            lease = self.lease(1.0)
            try:
                rows = query(lease.connection, sql)
            except BaseException as error:
                is_usable = isinstance(error, Exception) and not is_disconnection(error)
                (lease.release if is_usable else lease.discard)()
                raise
            lease.release()
        return rows
