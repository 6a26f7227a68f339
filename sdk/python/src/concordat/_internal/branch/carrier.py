"""Sends the library's SQL in the round trip of an application statement, with the pipeline of psycopg 3.

The statement starts when that SQL is due, which for a begin is before its turn. Its result or error is kept until then,
so the rest of the library sees the same events in the same order as with two round trips.

In a pipeline, ``execute`` returns before the server has answered, and a tracer around the driver's cursor would miss
the row count and the error. Such a cursor therefore carries nothing. The ORM's hooks enclose the whole pipeline.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from types import FunctionType
from typing import Any

from .statement import Statement


class Carrier:
    """An application statement that is executed once, either behind the library's SQL or by itself."""

    def __init__(self, execute: Callable[[], object]) -> None:
        self._execute = execute
        self.is_unused = True  # no attempt has been made to send it behind the library's SQL
        self._outcome: tuple[object, Exception | None] | None = None

    @property
    def has_run(self) -> bool:
        return self._outcome is not None

    def follow(self, connection: Any, statements: Sequence[str]) -> None:
        """Send ``statements`` and then the application's. If one of the former fails, the server skips the rest."""
        self.is_unused = False
        handled, result, was_sent = sys.exception(), None, False
        cursors = [connection.cursor() for _ in statements]
        errors: list[BaseException] = []
        try:
            with connection.pipeline():
                try:
                    for cursor, sql in zip(cursors, statements, strict=True):
                        cursor.execute(sql, prepare=False)
                    was_sent = True
                    result = self._execute()
                except Exception as error:  # psycopg would log a warning if this left the block
                    errors += _in_order(error, handled)
        except Exception as error:
            errors += _in_order(error, handled)

        # The answers that would tell where a connection broke may be lost with it, so that counts as the statement's.
        may_have_run = was_sent and (cursors[-1].pgresult is not None or connection.closed)
        cause = min(errors, key=_remoteness, default=None)
        if cause is None or (may_have_run and isinstance(cause, Exception) and not is_out_of_step(connection)):
            self._outcome = result, cause
        else:
            raise cause

    def finish(self) -> object:
        """Return the statement's result or raise its error, after executing it if it has not run yet."""
        result, error = self._outcome or (self._execute(), None)
        if error is not None:
            raise error
        return result


def is_out_of_step(connection: Any) -> bool:
    """Return whether a pipeline has unread results, as after an exception from a signal handler."""
    return not connection.closed and bool(connection.pgconn.pipeline_status)


def _in_order(error: BaseException, handled: BaseException | None) -> Iterator[BaseException]:
    """Return an error after those that it has replaced, as psycopg's do while it leaves a failed pipeline."""
    is_of_pipeline = isinstance(error, sys.modules["psycopg"].OperationalError) and not error.sqlstate
    if is_of_pipeline and error.__context__ and error.__context__ is not handled:
        yield from _in_order(error.__context__, handled)
    yield error


def _remoteness(error: BaseException) -> int:
    """Rank errors: an interruption, one from the server, and then the rest, which may only follow from these."""
    if not isinstance(error, Exception):
        return 0
    return 1 if getattr(error, "sqlstate", None) else 2


def can_carry(cursor: Any, statement: Statement, parameters: object) -> bool:
    """Return whether a statement behaves in a pipeline as it does alone, and needs nothing else from the library."""
    psycopg = sys.modules.get("psycopg")
    if not (psycopg and issubclass(type(cursor), psycopg.Cursor) and is_untraced(type(cursor).execute)):
        return False

    # Django's cursors fill the parameters in themselves. A pipeline would then report a stray $1 in other words.
    has_parameters = isinstance(parameters, list | tuple | dict) and len(parameters) > 0 and "$" not in statement.text
    is_usual = statement.is_dml or statement.outline.startswith(("select ", "with "))
    is_simple = statement.traits <= {"write"} and not (statement.local or statement.names_transaction_lock)
    return has_parameters and is_usual and is_simple and psycopg.Pipeline.is_supported()


def is_untraced(execute: Any) -> bool:
    """Return whether a cursor's method is the driver's own, apart from this library's guard."""
    module = execute.__globals__.get("__name__", "") if type(execute) is FunctionType else ""
    if module.startswith("concordat."):
        return is_untraced(execute.__wrapped__)
    return module in ("psycopg.cursor", "psycopg.cursor_async")
