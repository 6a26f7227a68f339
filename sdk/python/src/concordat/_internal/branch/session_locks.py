"""The session locks that a branch's statements take and release."""

from dataclasses import dataclass


@dataclass
class SessionLocks:
    """What PostgreSQL's routines need to make those locks last until the global commit, over all calls."""

    are_used: bool = False  # a statement's SQL took or released one
    have_changed: bool = False  # one may have done so since keep_locks last ran
    kept: str = ""  # the last result of keep_locks
    exempt: str | None = None  # the locks that a borrowed connection already held; None until queried
    # transfer_locks has been sent. It goes in the same batch as the prepare or commit, so the transaction may have
    # ended by now, even if that batch failed.
    are_transferred: bool = False
