"""The codes of database errors that the library tests for itself, apart from the table in ``error_table``.

Strings are PostgreSQL SQLSTATEs, and integers are MariaDB and MySQL error numbers.
"""

# The agent has already settled the prepared branch. In the case of 55000, the agent is still settling it.
SETTLED_BY_AGENT = {"42704", "55000", 1397}
LOST_SESSION = (
    1053,
    1927,
    2006,
    2013,
    2055,
    4031,
)  # a shutdown, a killed session, a lost connection or an idle timeout
REPORTS_ROLLBACK = {1213, 1290, 1402, 1613, 1614}  # the server has rolled the transaction back
NEEDS_AUTOCOMMIT = 1400  # a prepared branch can be settled only in autocommit mode
ROWS_LOCKED = (1205, 3572)  # a read with NOWAIT has met a lock
MISSING_ROUTINE = ("3F000", "42883", 1305, 1370)
READ_ONLY_VIOLATION = "25006"
READ_ONLY_SESSION = (READ_ONLY_VIOLATION, 1792)  # raised when a read-only session tries to write the marker
NOT_SUPPORTED = "0A000"
IN_FAILED_TRANSACTION = "25P02"
_INSUFFICIENT_PRIVILEGE = "42501"

# The error numbers to which both MariaDB and MySQL give an SQLSTATE of class 42, for drivers that hide the SQLSTATE,
# such as mysqlclient and older versions of PyMySQL.
_NUMBERS_OF_CLASS_42 = {
    1044, 1049, 1050, 1051, 1054, 1055, 1056, 1057, 1059, 1060, 1061, 1063, 1064, 1065, 1066, 1067, 1068, 1069, 1070,
    1071, 1072, 1073, 1074, 1075, 1082, 1083, 1084, 1090, 1091, 1102, 1103, 1104, 1106, 1107, 1109, 1110, 1112, 1113,
    1115, 1118, 1120, 1121, 1131, 1132, 1139, 1140, 1141, 1142, 1143, 1144, 1145, 1146, 1147, 1148, 1149, 1162, 1163,
    1164, 1166, 1167, 1170, 1171, 1172, 1173, 1176, 1177, 1178, 1203, 1211, 1226, 1227, 1230, 1231, 1232, 1234, 1235,
    1239, 1247, 1248, 1250, 1252, 1253, 1280, 1281, 1286, 1304, 1305, 1308, 1309, 1310, 1313, 1315, 1316, 1318, 1319,
    1320, 1322, 1323, 1324, 1327, 1330, 1331, 1332, 1333, 1337, 1338, 1370, 1403, 1407, 1410, 1413, 1414, 1425, 1426,
    1427, 1437, 1439, 1453, 1458, 1460, 1461, 1463, 1582, 1583, 1584, 1630, 1641, 1687, 1701,
}  # fmt: skip


def error_code(error: BaseException) -> object:
    """Return the MariaDB or MySQL error number, or the PostgreSQL SQLSTATE."""
    if error.args and isinstance(error.args[0], int):
        return error.args[0]
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def is_invalid_sql(error: BaseException) -> bool:
    """Return whether the database rejected a statement for its syntax, or for a name that does not exist.

    A missing privilege does not count, because row-level security declines requests with that error.
    """
    code = getattr(error, "sqlstate", None) or error_code(error)
    if isinstance(code, str):
        return code.startswith("42") and code != _INSUFFICIENT_PRIVILEGE
    return code in _NUMBERS_OF_CLASS_42


def is_disconnection(error: BaseException) -> bool:
    """Return whether the connection was lost.

    Errors raised by the driver itself have either no code or a MySQL client error number.
    """
    code = error_code(error)
    if isinstance(error, OSError) or not code:
        return True

    # These codes stand for connection errors, server shutdowns, killed sessions and idle timeouts.
    return code.startswith(("08", "57P", "25P03")) if isinstance(code, str) else code in LOST_SESSION


def is_lost_session(error: BaseException, is_closed: bool) -> bool:
    """Return whether the server or the network has ended the session, and not a timeout of the application.

    ``is_closed`` is what the driver says about its connection. The error alone may be about a remote server, as with
    postgres_fdw, or have no code because the driver has rejected a parameter.
    """
    if any(isinstance(each, TimeoutError) for each in (error, error.__context__)):
        return False
    code = error_code(error)
    is_certain = code in LOST_SESSION or (isinstance(code, str) and code.startswith("57P"))
    return is_certain or (is_closed and is_disconnection(error))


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
