"""The result of committing a run's only branch directly (rule L16 in docs/design/libraries/caller.md)."""

import enum


class OnePhaseOutcome(enum.Enum):
    """The outcome of a one-phase commit."""

    COMMITTED = enum.auto()
    ROLLED_BACK = enum.auto()
    UNKNOWN = enum.auto()  # the database confirmed neither a commit nor a rollback
