"""Classifies database errors. Strings are PostgreSQL SQLSTATEs, and integers are MariaDB and MySQL error numbers.

The main distinction is between conflicts, such as deadlocks, after which the whole transaction can be retried, and
errors that a retry would not fix. SQLSTATEs that start with YC are raised by Concordat's own stored routines.
"""

from __future__ import annotations

from ..wire.failure import LOCK_TIMEOUT

# The errors after which a retry may succeed, mapped to the kind of conflict. 1613, an XA timeout, has no specific kind.
CONFLICTS: dict[object, str] = {
    **dict.fromkeys(["55P03", 1205, 3572], LOCK_TIMEOUT),
    **dict.fromkeys(["40P01", 1213, 1614], "deadlock"),
    **dict.fromkeys(["40001", 1020], "serialization"),
    1613: "",
}
# The database cannot take part right now. MariaDB and MySQL drivers report every SIGNAL from a routine as 1644.
NOT_READY = ("YC002", 1644)
REFUSED = ("YC004", "YC005")  # a routine has found a lock or a setting that a savepoint cannot handle
# An administrator has listed settings that the application's stored functions may change. This is not a failure. The
# library must begin the branch again, this time calling remember_settings first to save their values.
LISTS_SETTINGS = "YC006"
# Concordat's stored routines are missing, or this user may not call them.
NO_ROUTINE = {"3F000", "42883", 1305, 1370}
# The agent has already settled the prepared branch. In the case of 55000, the agent is still settling it.
SETTLED_BY_AGENT = {"42704", "55000", 1397}
REPORTS_ROLLBACK = {1213, 1290, 1402, 1613, 1614}  # the server has rolled the transaction back
# The application tried to commit the branch itself.
COMMITTED_BY_APPLICATION = "YC003"
# A statement such as DDL would have committed the XA transaction implicitly.
IMPLICIT_COMMIT = 1399
NEEDS_AUTOCOMMIT = 1400  # a prepared branch can be settled only in autocommit mode
READ_ONLY_VIOLATION = "25006"
READ_ONLY_SESSION = (READ_ONLY_VIOLATION, 1792)  # raised when a read-only session tries to write the marker
NOT_SUPPORTED = "0A000"


def error_code(error: BaseException) -> object:
    """Return the MariaDB or MySQL error number, or the PostgreSQL SQLSTATE."""
    if error.args and isinstance(error.args[0], int):
        return error.args[0]
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def is_disconnection(error: BaseException) -> bool:
    """Return whether the connection was lost.

    Errors raised by the driver itself have either no code or a MySQL client error number.
    """
    code = error_code(error)
    if isinstance(error, OSError) or not code:
        return True

    # These codes stand for connection errors, server shutdowns, killed sessions and idle timeouts.
    return code.startswith(("08", "57P", "25P03")) if isinstance(code, str) else code in (1053, 1927, 2006, 2013, 4031)


def can_follow_commit(error: BaseException) -> bool:
    """Return whether this error can be reported even though the transaction committed.

    For example, a cancel request may arrive while PostgreSQL is committing. The commit completes, but if the server
    then logs the statement's duration, it notices the request and reports an error.
    """
    code = error_code(error)
    is_from_mysql_driver = any(base.__name__ == "MySQLError" for base in type(error).__mro__)

    # An unrelated exception can have a number as its first argument, such as TimeLimitExceeded(30) from a signal
    # handler. That is not a server's error code, and says nothing about the commit.
    if isinstance(code, int) and not is_from_mysql_driver:
        return True

    # The SQLSTATE classes are insufficient resources, operator intervention, system error and internal error.
    return is_disconnection(error) or (isinstance(code, str) and code.startswith(("53", "57", "58", "XX")))
