"""The session locks that a branch's statements take and release."""

from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakSet

# The drivers' connections on which a statement outside a branch has named a session lock. The lock may still be held
# when the pool gives the connection to a branch.
marked_connections: Final[WeakSet[Any]] = WeakSet()


def names_session_lock(sql: str) -> bool:
    text = sql.lower()
    return "advisory_lock" in text or "get_lock" in text


@dataclass
class SessionLocks:
    """What PostgreSQL's routines need to make those locks last until the global commit, over all calls."""

    may_predate: bool = False  # the connection was marked when the branch took it
    are_used: bool = False  # a statement's SQL took or released one
    have_changed: bool = False  # one may have done so since keep_locks last ran
    kept: str = ""  # the last result of keep_locks
    exempt: str | None = None  # the locks that a borrowed connection already held; None until queried
    # transfer_locks has been sent. It goes in the same batch as the prepare or commit, so the transaction may have
    # ended by now, even if that batch failed.
    are_transferred: bool = False
