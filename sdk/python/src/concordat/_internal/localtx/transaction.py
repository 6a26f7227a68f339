"""The state that the library keeps for each of the application's connections, transactions and savepoints.

Inside a distributed transaction, the application's own (*local*) transactions are emulated with savepoints on one
shared connection. The database no longer isolates them from each other, so the library records what each has done, in
order to detect when they would interfere. A transaction that has not written may be *suspended*, which releases its
savepoints while another one uses the connection.
"""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final

from ..branch.isolation import Isolation
from ..branch.state import RunState
from ..wire.errors import Error
from .scope import Scope

LEFT_OPEN: Final = (
    "a local transaction was still open when the request ended, so its work would be lost: commit it or "
    "roll it back before the handler or the transaction function returns, and before a response begins to stream"
)
LOST_WRITES: Final = (
    "a local transaction wrote data and ignored a later error, so it was rolled back instead of committed: let that "
    "error end the transaction, or put a savepoint around the statement that may fail (a nested atomic block, or "
    "begin_nested) and catch the error outside it"
)


@dataclass(eq=False)
class Checkout:
    """A connection as the application sees it. In reality, a request's checkouts from one pool share a session."""

    changed_session: bool = False
    disturbed: bool = False  # another checkout changed the session while this one was open
    took_session_lock: bool = False


@dataclass
class Savepoint:
    """A savepoint that the application set inside a local transaction."""

    name: str
    scope: Scope
    earlier_writes: int  # the transaction's kept_writes when the savepoint was set
    changed_settings: bool = False
    # The transaction was suspended after changing settings here. The savepoint is recreated after those changes, so
    # rolling back to it would not undo them.
    lost_settings: bool = False


@dataclass(eq=False)
class LocalTransaction:
    """A transaction begun by the application, or a single statement in autocommit mode.

    In the database, the transaction is the savepoint concordat_0, and its nth nested savepoint is concordat_n.
    """

    checkout: Checkout
    scope: Scope | None  # None for an autocommit statement
    isolation: Isolation | None = None
    read_only: bool = False
    read_write: bool = False  # READ WRITE was requested explicitly, overriding the session's default
    savepoints: list[Savepoint] = field(default_factory=list)

    wrote: bool = False  # known or assumed to have written; if False, the database must be asked
    counters: object = None  # the baseline to pass to Branch.has_written
    sent_write: bool = False  # one of its statements looked like a write
    # True for a simple autocommit SELECT, which leaves its savepoint open for the next one.
    shares_savepoint: bool = False
    aborted: bool = False  # the database refuses statements until a rollback

    # Sequence numbers of statements within the branch, or 0 if there has been no such statement.
    first_read: int = 0
    last_statement: int = 0
    stale: bool = False  # another transaction has written since this one first read
    read_beside: bool = False  # another transaction may have read this one's uncommitted writes

    locked_rows: bool = False  # it sent a locking read, such as SELECT FOR UPDATE
    changed_rows: bool = False  # it sent a statement that looks like a write, other than a locking read
    kept_writes: int = 0  # how many such writes succeeded and have not been rolled back

    worker: object = None  # the thread or task that sent its last statement
    overdue: bool = False  # another transaction timed out waiting for this one
    ended: Future[None] | None = None  # created by the first waiter, and completed when the transaction ends

    saved_settings: bool = False
    suspended_settings: str = ""
    unknown_settings: bool = False  # it changed a setting that cannot be restored


def describe_overlap(problem: str) -> str:
    return (
        f"local transactions in the same request overlap: {problem}. They share one connection to the database, so run "
        "them one after the other, or use one for both"
    )


def forbid_overlap(state: RunState, problem: str) -> Error:
    return state.forbid(describe_overlap(problem))
