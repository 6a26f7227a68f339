"""Whether a branch saves and restores settings around local transactions."""

from dataclasses import dataclass
from enum import IntEnum


class SettingsList(IntEnum):
    """What a pool has learned about the table concordat.setting, which lists the settings that stored code uses.

    A pool assumes the cheapest case. If that is wrong, the routines refuse the branch, and it begins again. The cases
    are in the order in which a pool learns of them.
    """

    NONE = 0  # the table is empty
    LISTED = 1  # every branch must save and restore the listed settings
    SCOPED = 2  # stored code changes one of them, so reads must not share a savepoint either


@dataclass
class KnownSettings:
    """Holds a pool's case, so that the copies of the pool share it."""

    case: SettingsList = SettingsList.NONE


@dataclass
class TrackedSettings:
    """Nothing here is ever cleared, because rolling back a call can make deferred triggers pending again."""

    is_tracking: bool = False  # from the begin if the database lists settings, and otherwise from the first change
    has_commit: bool = False  # a local transaction has committed, and so may have left deferred triggers
    has_untracked_commit: bool = False  # one did so before ``is_tracking`` was set
    list: SettingsList = SettingsList.NONE  # what the pool knew when the branch began

    changed_session: bool = False  # a statement has changed the session's state, for example with SET
    read_only_may_differ: bool = False  # the session's read-only default may have changed since the branch began

    @property
    def shares_reads(self) -> bool:
        """Whether the list lets consecutive plain reads use one savepoint."""
        return self.list is not SettingsList.SCOPED

    def note_commit(self) -> None:
        self.has_commit = True
        self.has_untracked_commit |= not self.is_tracking
