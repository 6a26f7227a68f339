"""The table that classifies the errors of the databases and of Concordat's routines.

All libraries have the same one, which their tests compare with sdk/testdata/database-errors.json.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Literal

from ..wire.failure import DEADLOCK, INTERRUPTED, LOCK_TIMEOUT
from ..wire.problem import routine_error_name
from .sql_error import error_code

type Step = Literal["begin", "statement", "prepare", "commit"]


class Kind(StrEnum):
    """How the library reacts to an error."""

    ORDINARY = ""  # the application may handle it
    CONFLICT = "conflict"  # the run fails, and may be retried
    EXHAUSTED = "exhausted"  # the same, for lack of a resource
    ROLLBACK_ONLY = "rollback-only"  # the run fails
    SECOND_CALL = "second-call"  # the run already has a branch in this database
    NOT_READY = "not-ready"  # the database takes no branches at the moment
    NOT_SET_UP = "not-set-up"  # a routine is missing or forbidden
    LISTED_SETTINGS = "listed-settings"  # the branch begins again; see SettingsList
    SCOPED_SETTINGS = "scoped-settings"  # the same
    MAINTENANCE = "maintenance"  # the branch waits and begins again; in the end a conflict
    OUTDATED_RECEIPT = "outdated-receipt"  # the branch asks for a current receipt; otherwise a conflict


@dataclass(frozen=True)
class Row:
    """An error belongs to the first row whose code, step and words it has."""

    code: str | int  # a SQLSTATE of PostgreSQL or the routines, or an error number
    kind: Kind
    step: Step | None = None
    words: str = ""  # a part of the message
    conflict: str = ""  # the kind of conflict, if it has a specific one
    name: str = ""  # a routine's message may give a more exact one
    message: str = "{error}"


_NOT_SET_UP = (
    "the database is not set up for this user, or not for this release of the library: run `concordat database setup` "
    "with --app-user (for rotating users, see docs/operate/databases.md), or restart `concordat dev` if you use that"
)
_NO_ROOM = "the database has no room for another prepared transaction: {error}"
_NOTIFY = (
    "a trigger or function sent NOTIFY, which PostgreSQL cannot prepare: have the receiver poll a table instead, as "
    "described in docs/guides/job-queues.md for job queues such as Procrastinate"
)
_CANNOT_PREPARE = (
    "PostgreSQL cannot prepare the branch: {error}. Use ordinary tables and cursors instead of temporary tables, "
    "foreign tables and cursors WITH HOLD. REFRESH MATERIALIZED VIEW CONCURRENTLY uses a temporary table too. Release "
    "session locks before the request ends"
)
_IMPLICIT_COMMIT = (
    "a statement tried to commit, as DDL does implicitly: run DDL, TRUNCATE or such a procedure before or after the "
    "transaction ({error})"
)

ERROR_TABLE: Final = (
    Row("YC001", Kind.SECOND_CALL, name="second-call"),
    Row("YC002", Kind.NOT_READY),
    Row("YC003", Kind.ROLLBACK_ONLY, name="transaction-control"),
    Row("YC004", Kind.ROLLBACK_ONLY, name="session-lock"),
    Row("YC005", Kind.ROLLBACK_ONLY, name="setting-changed"),
    Row("YC006", Kind.LISTED_SETTINGS, "begin", "settings to compare"),
    Row("YC007", Kind.ROLLBACK_ONLY, name="transactions-overlap"),
    Row("YC008", Kind.SCOPED_SETTINGS, "begin", "settings to compare"),
    Row("YC009", Kind.MAINTENANCE, "begin", conflict=INTERRUPTED),
    Row("40001", Kind.OUTDATED_RECEIPT, "prepare", "outdated information", conflict=INTERRUPTED),
    Row("40001", Kind.CONFLICT, None, "[database-interrupted]", conflict=INTERRUPTED),
    Row("40001", Kind.CONFLICT, None, "[server-not-admitted]", conflict=INTERRUPTED),
    Row("40001", Kind.CONFLICT, conflict="serialization"),
    Row("40P01", Kind.CONFLICT, conflict=DEADLOCK),
    Row("55P03", Kind.CONFLICT, conflict=LOCK_TIMEOUT),
    Row("3F000", Kind.NOT_SET_UP, "begin", name="not-set-up", message=_NOT_SET_UP),
    Row("42883", Kind.NOT_SET_UP, "begin", name="not-set-up", message=_NOT_SET_UP),
    Row("53200", Kind.EXHAUSTED, "prepare", name="too-many-prepared", message=_NO_ROOM),
    Row("0A000", Kind.ROLLBACK_ONLY, "prepare", "NOTIFY", name="cannot-prepare", message=_NOTIFY),
    Row("0A000", Kind.ROLLBACK_ONLY, "prepare", name="cannot-prepare", message=_CANNOT_PREPARE),
    Row(1020, Kind.CONFLICT, None, "[database-interrupted]", conflict=INTERRUPTED),
    Row(1020, Kind.CONFLICT, None, "[server-not-admitted]", conflict=INTERRUPTED),
    Row(1020, Kind.CONFLICT, conflict="serialization"),
    Row(1205, Kind.CONFLICT, conflict=LOCK_TIMEOUT),
    Row(3572, Kind.CONFLICT, conflict=LOCK_TIMEOUT),
    Row(1213, Kind.CONFLICT, conflict=DEADLOCK),
    Row(1614, Kind.CONFLICT, conflict=DEADLOCK),
    Row(1613, Kind.CONFLICT),
    Row(1305, Kind.NOT_SET_UP, "begin", name="not-set-up", message=_NOT_SET_UP),
    Row(1370, Kind.NOT_SET_UP, "begin", name="not-set-up", message=_NOT_SET_UP),
    Row(1399, Kind.ROLLBACK_ONLY, name="transaction-control", message=_IMPLICIT_COMMIT),
)

_ORDINARY = Row("", Kind.ORDINARY)

# Drivers for MariaDB and MySQL give every SIGNAL this number, and some hide its SQLSTATE. The name then tells it.
_SIGNAL = 1644
_AFTER_RESTART = "concordat: not admitted yet"  # its name is also that of a closed server
_STATE_OF_NAME = {
    "database-interrupted": "YC009",
    "second-call": "YC001",
    "transaction-control": "YC003",
    "session-lock": "YC004",
    "temporary-table": "YC004",
}


def classify(error: BaseException, step: Step) -> Row:
    """Return the row of an error, or one of the kind ORDINARY."""
    code = error_code(error)
    if code == _SIGNAL and (name := routine_error_name(error)):
        code = "YC009" if _AFTER_RESTART in str(error) else _STATE_OF_NAME.get(name, "YC002")

    for row in ERROR_TABLE:
        if row.code == code and row.step in (None, step) and row.words in str(error):
            return row
    return _ORDINARY
