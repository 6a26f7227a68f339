"""Selects the Branch subclass for a database."""

from .branch import Branch
from .dialect import Dialect
from .mysql import MYSQL, MySQLBranch
from .pool import Database
from .postgres import POSTGRES, PostgresBranch
from .scope import RunState
from .test_mode import OrdinaryBranch

_BRANCHES: dict[Dialect, type[Branch]] = {POSTGRES: PostgresBranch, MYSQL: MySQLBranch}


def new_branch(state: RunState, database: Database, step: int | None, in_test_mode: bool) -> Branch:
    """Return a new, unconnected branch, or fail the run if the database is not supported.

    If the branch is to stay open across several calls, ``step`` is the index of the current call. Otherwise it is None.
    """
    kind = OrdinaryBranch if in_test_mode else _BRANCHES.get(database.dialect)
    if not kind:
        raise state.forbid(database.refusal)
    return kind(state, database, step)
