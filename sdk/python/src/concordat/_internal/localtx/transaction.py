"""What the library remembers about the application's connections and transactions."""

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
    "a local transaction has written, and has ignored a later error, so it was rolled back instead of committed: let "
    "that error end the transaction, or put a savepoint around the statement that may fail (a nested atomic block, or "
    "begin_nested) and catch the error outside it"
)


@dataclass(eq=False)
class Checkout:
    """A connection that the application believes it has for itself. All of a request share one session."""

    changed_session: bool = False
    disturbed: bool = False  # another has changed the session
    took_session_lock: bool = False


@dataclass
class Savepoint:
    name: str
    scope: Scope
    earlier_writes: int  # of its transaction, which a rollback to it keeps
    changed_settings: bool = False
    lost_settings: bool = False  # it was set again after those changes, so a rollback would keep them


@dataclass(eq=False)
class LocalTransaction:
    """Its own savepoint is concordat_0, and the application's nth is concordat_n."""

    checkout: Checkout
    scope: Scope | None  # None for a single statement that commits by itself
    isolation: Isolation | None = None
    read_only: bool = False
    read_write: bool = False  # it has asked for that, whatever the session's default
    savepoints: list[Savepoint] = field(default_factory=list)

    wrote: bool = False  # if not, only the database knows
    counters: object = None  # for that question
    sent_write: bool = False  # a statement has looked like a write
    shares_savepoint: bool = False  # it is a plain read, which leaves its savepoint open for the next
    aborted: bool = False  # the database refuses statements until a rollback

    # The numbers of statements in the branch; 0 is none.
    first_read: int = 0
    last_statement: int = 0
    stale: bool = False  # another has written since its first read
    read_beside: bool = False  # another has seen its uncommitted writes

    locked_rows: bool = False  # with a SELECT
    changed_rows: bool = False  # another kind of statement has looked like a write
    kept_writes: int = 0  # such statements that have succeeded, and are not rolled back

    worker: object = None  # the thread or task of its last statement
    overdue: bool = False  # another has waited for it for the whole lock timeout
    ended: Future[None] | None = None  # set by those who wait for it

    saved_settings: bool = False
    suspended_settings: str = ""
    unknown_settings: bool = False  # it has changed one that cannot be restored


def describe_overlap(problem: str) -> str:
    return (
        f"local transactions of one request overlap: {problem}. They share one connection to "
        "the database, so run them one after the other, or use one for both"
    )


def forbid_overlap(state: RunState, problem: str) -> Error:
    return state.forbid(describe_overlap(problem))
