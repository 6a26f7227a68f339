"""Gives each call the session settings that it expects, when several calls share one connection (H3).

In a *hold*, a service keeps its database transaction open between calls, so later calls reuse the first call's
connection. Suppose that a receiver of the request_started signal runs ``SET app.tenant`` for every request. The
receiver runs before Concordat's middleware, so it uses the thread's own connection. The second call would then set its
tenant on one connection, but run its queries on the held one, which still has the first call's tenant.

To prevent that, SessionChanges records which settings are changed outside transactions. When a later call starts to use
the held connection, FirstSession copies those settings from the call's own connection to the held one.
"""

import re
from dataclasses import dataclass, field
from typing import Any

from django.db.backends.signals import connection_created

from ...branch.driver import PoolTimeoutError, query
from ...branch.statement import UNKNOWN
from ...context import OUTSIDE, Bound
from ...localtx.sqltext.sqltext import analyze
from ...wire.errors import ConflictError
from ...wire.failure import EXHAUSTED, Failure
from ...wire.problem import Problem
from ..dbapi import Connection

# A cheap pre-filter, because every statement outside a run is checked.
_COMMAND = re.compile(r"\s*(/\*|(set|reset|use)\b)", re.IGNORECASE)
# The start of a statement that only calls a routine. Django's queries begin with a quoted column or an aggregate.
_CALL = re.compile(r"\s*(call\b|do\b|select\s+(\*\s+from\s+)?(?!count\()[\w.]+\()", re.IGNORECASE)
# The SET statements that Django itself sends. They do not select a tenant, so they are ignored.
_SENT_BY_DJANGO = (
    "SET SQL_AUTO_IS_NULL",
    "SET SESSION TRANSACTION ISOLATION",
    "SET foreign_key_checks",
    "SET TRANSACTION",
)


@dataclass
class SessionChanges:
    """The changes that statements outside a run have made to one connection's session."""

    names: set[str] = field(default_factory=set)  # the PostgreSQL settings that were changed
    # A hash of the remaining changes, such as any SET or USE in MySQL. The library cannot copy these to another
    # connection, but the hash shows whether two connections received the same statements.
    others: int = 0
    has_called_routine: bool = False

    def __bool__(self) -> bool:
        return bool(self.names or self.others)

    def note(self, sql: str, parameters: object, wrapper: Any) -> None:
        """Record a statement if it changes the session."""
        self.has_called_routine = self.has_called_routine or bool(_CALL.match(sql))
        may_change_session = _COMMAND.match(sql) or "set_config" in sql or "SET_CONFIG" in sql
        if not may_change_session or sql.startswith(_SENT_BY_DJANGO):
            return

        statement = analyze(sql, wrapper._concordat_dialect, parameters)
        if statement.session and UNKNOWN not in statement.session:
            self.names.update(statement.session)
        elif "session" in statement.traits:
            self.others = hash((self.others, sql, repr(parameters)))


class FirstSession:
    """The session state with which a held branch began."""

    def __init__(self, wrapper: Any, was_open: bool) -> None:
        """``wrapper`` is the first call's DatabaseWrapper. ``was_open`` says whether it was already connected."""
        self.changes: SessionChanges = wrapper._session_changes
        self._options = repr(wrapper.settings_dict["OPTIONS"])
        self._was_open = was_open

    def adapt(self, held: Connection, wrapper: Any) -> None:
        """Give the held connection the settings that a later call expects. Fail the run if that is impossible."""
        request = held.request
        with Bound(OUTSIDE):
            others, values = self._inspect(held, wrapper)

        # The connection options and the changes hashed in ``others`` cannot be copied, so they must be the same as in
        # the first call.
        if others != self.changes.others or repr(wrapper.settings_dict["OPTIONS"]) != self._options:
            raise request.state.forbid(
                Problem(
                    "tenant-changed",
                    f"this call expects a different session of {wrapper.alias!r} from the one that the transaction's "
                    "first call opened, perhaps with another tenant: use one alias for each tenant, or one "
                    "transaction for each",
                )
            )

        for name, value in values.items():
            with held.branch.lock:
                is_equal = (held.branch.query(_current_setting(name))[0][0] or "") == (value or "")
            if not is_equal:
                held.execute(f"SELECT pg_catalog.set_config('{name}', %s, false)", [value]).close()

    def _inspect(self, held: Connection, wrapper: Any) -> tuple[int, dict[str, object]]:
        """Examine the connection that the call would have used without a hold, opening it if necessary.

        Return the connection's ``SessionChanges.others`` hash, and the values of the settings to copy.
        """
        was_open = wrapper.connection is not None

        # The sessions can differ if either has received a SET, or if a signal receiver configures new connections.
        may_differ = (
            self.changes or connection_created.has_listeners(type(wrapper)) or (was_open and wrapper._session_changes)
        )

        # A stored function can change a setting without the library seeing a SET. If either connection may have been
        # used before the run, such a function could have run on it. In that case, also compare the settings that stored
        # functions are known to change.
        set_by_functions = _listed_settings(held) if may_differ or was_open or self._was_open else []
        if not may_differ and not set_by_functions:  # the usual case, which needs no second connection
            return 0, {}

        request = held.request
        try:
            wrapper._connect_within(request.state.connection_timeout)
        except PoolTimeoutError as error:
            message = Problem("pool-exhausted", "the pool had no free connection to copy this call's settings from")
            raise request.state.fail(Failure(ConflictError, message, error.__cause__, EXHAUSTED)) from error.__cause__

        try:
            own = wrapper._session_changes
            names = sorted({*self.changes.names, *own.names, *set_by_functions})
            return own.others, {name: query(wrapper.connection, _current_setting(name))[0][0] for name in names}
        finally:
            if not was_open:
                wrapper.close()


def _listed_settings(held: Connection) -> list[str]:
    """Return the session settings that an administrator has listed as being changed by stored functions."""
    if not held.branch.settings.is_tracking:
        return []
    with held.branch.lock:
        rows = held.branch.query("SELECT name, scope FROM concordat.setting")
    return [name for name, scope in rows if scope != "transaction"]


def _current_setting(name: str) -> str:
    return f"SELECT pg_catalog.current_setting('{name}', true)"
