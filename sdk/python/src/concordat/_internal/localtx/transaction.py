"""The state that the library keeps for each of the application's connections, transactions and savepoints.

Inside a distributed transaction, the application's own (*local*) transactions are emulated with savepoints on one
shared connection. The database no longer isolates them from each other, so the library records what each has done, in
order to detect when they would interfere. A transaction that has not written may be *suspended*, which releases its
savepoints while another transaction uses the connection.
"""

from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final, Literal

from ..branch.isolation import Isolation
from ..branch.scope import RunState
from ..branch.statement import Access
from ..wire.errors import Error
from ..wire.problem import Problem
from .scope import Scope
from .stream import Stream

LEFT_OPEN: Final = Problem(
    "transaction-left-open",
    "a local transaction was still open when the request ended, so its work would be lost: commit it or "
    "roll it back before the handler or the transaction function returns, and before a response begins to "
    "stream",
)
LOST_WRITES: Final = Problem(
    "ignored-error",
    "a local transaction wrote data and ignored a later error, so it was rolled back instead of committed: let that "
    "error end the transaction, or put a savepoint around the statement that may fail (a nested atomic block, or "
    "begin_nested) and catch the error outside it",
)

# Something that a session remembers of earlier statements; see ``last_values``.
LastValue = Literal["insert-id", "sequence", "diagnostics"]


@dataclass(eq=False)
class Checkout:
    """A connection as the application sees it. In reality, a request's checkouts from one pool share a session."""

    opened_after: int  # the number of statements that the request had sent on this branch by then
    last_statement: int = 0  # the number of this checkout's latest statement
    # True if this checkout changed the session's state, for example with SET.
    changed_session: bool = False
    has_foreign_state: bool = False  # another checkout changed the session while this one was open
    # True if this checkout took a session-level advisory lock.
    took_session_lock: bool = False
    lost: set[LastValue] = field(default_factory=set)  # the values that another checkout may have overwritten


@dataclass(frozen=True)
class Work:
    """Counts the statements that may have written, and that have not been rolled back; see ``committed``."""

    writes: int = 0  # statements that look as if they change rows, unless the driver reported that they changed none
    queries: int = 0  # queries that call a function, which could write
    sites: frozenset[str] = frozenset()  # in a survey, the application's lines that made the writes

    def __add__(self, other: Work) -> Work:
        return Work(self.writes + other.writes, self.queries + other.queries, self.sites | other.sites)


@dataclass
class Savepoint:
    """A savepoint that the application set inside a local transaction."""

    name: str
    # Records whether the savepoint was rolled back. A database rollback does not undo the service calls made or the
    # callbacks registered inside the savepoint, so the library uses this scope to find out which ones are affected.
    scope: Scope
    # The number of writes that the transaction had made when the savepoint was set.
    earlier_writes: int
    earlier_work: Work  # the transaction's ``work`` at that time
    # True if a statement has changed a setting since the savepoint was set.
    changed_settings: bool = False
    # True if the transaction was suspended while changed_settings was true. When the transaction resumes, the library
    # reapplies its settings before recreating the savepoint, so a rollback to the savepoint can no longer undo the
    # change.
    lost_settings: bool = False


@dataclass(eq=False)
class LocalTransaction:
    """A transaction begun by the application, or a single statement in autocommit mode.

    In the database, the transaction is the savepoint concordat_0, and its nth nested savepoint is concordat_n.
    """

    checkout: Checkout
    # Records whether the transaction was rolled back; see Savepoint.scope. None for an autocommit statement.
    scope: Scope | None
    isolation: Isolation | None = None
    read_only: bool = False
    read_write: bool = False  # READ WRITE was requested explicitly, overriding the session's default
    savepoints: list[Savepoint] = field(default_factory=list)

    # True if the transaction is known or assumed to have written. If this is False, only the database can tell, because
    # even a SELECT can write through a stored function.
    wrote: bool = False
    # In MariaDB and MySQL, the session's count of written rows before the transaction. A change reveals a write.
    counters: object = None
    # True for a simple autocommit SELECT. Consecutive SELECTs of this kind reuse one savepoint.
    shares_savepoint: bool = False
    aborted: bool = False  # the database refuses statements until a rollback
    stream: Stream | None = None  # the latest result that it has streamed

    # The branch numbers its statements in order. These are the numbers of this transaction's first read and latest
    # statement, or 0 if there is none yet.
    first_read: int = 0
    last_statement: int = 0
    # True if another transaction has committed a write since this one's first read. If this one now wrote, it could
    # overwrite the other's change (a lost update).
    stale: bool = False
    # True if another transaction may have read this one's uncommitted writes. A rollback would make that a dirty read.
    read_beside: bool = False

    has_accessed: bool = False  # in MariaDB and MySQL, one of its statements has reached rows
    accesses: set[Access] = field(default_factory=set)  # how it has reached rows; see ``snapshot``
    locked_rows: bool = False  # it sent a locking read, such as SELECT FOR UPDATE
    changed_rows: bool = False  # it sent a statement that looks like a write, other than a locking read
    # How many row-changing statements have succeeded and not been rolled back. After an error, PostgreSQL treats COMMIT
    # as ROLLBACK. This count shows whether that would silently discard any writes.
    kept_writes: int = 0
    work: Work = Work()  # what a commit would keep

    worker: object = None  # the thread or task that sent its last statement
    overdue: bool = False  # another transaction timed out waiting for this one
    ended: Future[None] | None = None  # created by the first waiter, and completed when the transaction ends

    # True if the transaction has used SET LOCAL. The previous values were saved, and are restored when it commits.
    saved_settings: bool = False
    # The transaction's SET LOCAL values while it is suspended.
    suspended_settings: str = ""
    unknown_settings: bool = False  # it changed a setting that cannot be restored


def describe_overlap(problem: str) -> Problem:
    return Problem(
        "transactions-overlap",
        f"local transactions in the same request overlap: {problem}. They share one connection to the database, so run "
        "them one after the other, or use one for both",
    )


def forbid_overlap(state: RunState, problem: str) -> Error:
    """Mark the run as rollback-only because two local transactions interfered, and return the exception to raise."""
    return state.forbid(describe_overlap(problem))
