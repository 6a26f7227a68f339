"""Prepares a branch, or ends it if it only read. The SQL is in ``send_prepare`` of each dialect."""

from contextlib import AbstractContextManager

from ..wire.errors import RollbackOnlyError
from ..wire.failure import Failure, lost_hold
from .branch import Branch
from .sqlerror import NOT_READY, error_code, is_disconnection


def prepare(branch: Branch, last_turn: AbstractContextManager[None]) -> None:
    """Prepare, or record a failure. ``last_turn`` ends the local transactions, and takes the lock."""
    try:
        with last_turn:
            if branch.connected and branch.watched and not branch.is_open:
                branch.begin(None)
            if branch.is_open:
                branch.send_prepare()
                branch.note_protected_reads()
    except Exception as error:
        branch.notice(error)
        branch.state.unavailable |= error_code(error) in NOT_READY
        if branch.held and not branch.state.failure and is_disconnection(error):
            branch.fail(lost_hold(f"its connection to the database has ended: {error}", error))
        if not branch.state.failure:
            branch.fail(Failure(RollbackOnlyError, f"the branch could not be prepared: {error}", error))
