"""Which queries get a server-side cursor. The suite for libraries reads such cursors from a real database."""

from typing import Any

import psycopg
import pymysql  # type: ignore[import-untyped]
import pytest

from concordat._internal.adapters.streaming import can_stream
from concordat._internal.branch.postgres import POSTGRES
from concordat._internal.localtx.sqltext.sqltext import analyze


def unconnected(cursor_factory: type[psycopg.Cursor[Any]]) -> psycopg.Connection[Any]:
    connection: psycopg.Connection[Any] = object.__new__(psycopg.Connection)
    connection.cursor_factory = cursor_factory
    return connection


@pytest.mark.parametrize(
    ("sql", "streams"),
    [
        ("SELECT * FROM t", True),
        ("(SELECT f(a) FROM t) UNION (SELECT 1)", True),
        ("WITH u AS (SELECT 1) SELECT * FROM u", True),
        ("SELECT * FROM t FOR UPDATE", False),
        ("SELECT * INTO u FROM t", False),
        ("WITH u AS (DELETE FROM t RETURNING a) SELECT * FROM u", False),
        ("UPDATE t SET a = 1 RETURNING a", False),
        ("SELECT set_config('app.tenant', 'a', true)", False),
        ("SELECT pg_advisory_xact_lock(a) FROM t", False),
        ("SELECT nextval('s') FROM t", False),
        ("SELECT 1; SELECT 2", False),
        ("SHOW ALL", False),
    ],
)
def test_only_a_query_that_needs_nothing_else_streams(sql: str, streams: bool) -> None:
    assert can_stream(unconnected(psycopg.Cursor), analyze(sql, POSTGRES, None)) is streams


def test_a_tracer_is_not_bypassed_and_other_drivers_are_buffered() -> None:
    class Traced(psycopg.Cursor[Any]):
        def execute(self, *args: Any, **options: Any) -> Any:
            return super().execute(*args, **options)

    query = analyze("SELECT * FROM t", POSTGRES, None)
    assert can_stream(unconnected(psycopg.ClientCursor), query)
    assert not can_stream(unconnected(Traced), query)
    assert not can_stream(pymysql.Connection(defer_connect=True, ssl_disabled=True), query)
