"""Finishes a branch's work by preparing it, committing it in one phase, or simply ending it if it only read.

These functions run when a request has succeeded. They record a database error as a failure of the run instead of
raising it, so that the request can then roll back all its branches. The database-specific SQL is in the subclasses of
Branch.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from ..wire.errors import RollbackOnlyError
from ..wire.failure import CONNECTION_LOST, Failure, lost_hold
from ..wire.problem import Problem
from .branch import MARKER_LIFE, Branch
from .error_table import Step
from .sql_error import READ_ONLY_SESSION, error_code, is_disconnection


def prepare(branch: Branch, ending_transactions: AbstractContextManager[None]) -> None:
    """Prepare the branch, or record a failure of the run.

    ``ending_transactions`` is a context manager that ends any transactions that the application left open, and then
    holds the branch's lock.
    """
    with _recording_failure(branch, "prepare"), ending_transactions:
        # A service with callbacks learns the outcome by polling one of its branches, the "watched" branch. That branch
        # must be prepared even if it is empty, and the database must remember its outcome until the polling ends.
        if branch.connected and branch.watched and not branch.is_open:
            branch.begin(None)
        if branch.watched:
            branch.watched_until = int(1000 * (time.time() + branch.scope.remaining() + MARKER_LIFE))
        if branch.is_open:
            branch.mark_resumed()
            branch.send_prepare()
            if branch.receipt:
                branch.mark_prepared()
            elif not branch.is_open:  # in test mode, the transaction stays open
                branch.mark_completed()

            # A branch that only read has now ended, so another transaction could change the rows that it read. A later
            # call in this run could then overwrite that change. If the branch's isolation level was meant to prevent
            # such lost updates, record that the run must not write to this database.
            branch.note_protected_reads()


def commit_in_one_phase(
    branch: Branch, ending_transactions: AbstractContextManager[None], check: Callable[[], None]
) -> None:
    """Commit a run's only branch directly, instead of preparing it.

    ``check`` is called after the local transactions have ended, and can still prevent the commit by raising.
    Afterwards, the outcome in ``Branch.one_phase`` takes precedence over any recorded failure.
    """
    with _recording_failure(branch, "commit"), ending_transactions:
        check()
        if branch.is_open:
            branch.send_one_phase_commit()
            branch.mark_completed()


@contextmanager
def _recording_failure(branch: Branch, step: Step) -> Iterator[None]:
    """Turn an exception into the most specific failure that applies."""
    try:
        yield
    except Exception as error:
        branch.notice(error, step)
        if branch.scope.header.serializable and error_code(error) in READ_ONLY_SESSION:
            branch.refuse_read_only()

        if not (branch.receipt or branch.one_phase):
            branch.notice_loss(error)

        # The work of a hold's earlier calls was lost with the connection. A retry of the whole run can redo it.
        if branch.has_earlier_calls and not branch.scope.failure and is_disconnection(error):
            failure = lost_hold(f"its database connection was closed: {error}", error)
            failure.adopt_name(CONNECTION_LOST)
            branch.fail(failure)
        if not branch.scope.failure:
            goal = "prepared" if step == "prepare" else "committed"
            name = CONNECTION_LOST if is_disconnection(error) else "cannot-prepare"
            branch.fail(Failure(RollbackOnlyError, Problem(name, f"the branch could not be {goal}: {error}"), error))
