"""Tests of which statements a driver's own connection may send in a transaction. test/sdk checks the effects."""

import asyncio
import inspect
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiomysql  # type: ignore[import-untyped]
import asyncpg  # type: ignore[import-untyped]
import django.db
import psycopg
import psycopg.sql
import pymysql  # type: ignore[import-untyped]
import pytest
import sqlalchemy
from sqlalchemy.orm import Session
from support import named

import concordat
import concordat.sqlalchemy
import concordat.testing

INSERT = "INSERT INTO t VALUES (1)"


class Unconnected:
    """Stands in for a driver's connection or cursor, and fails as soon as the driver itself uses it."""

    connection = None
    adapters = psycopg.adapters

    def __getattr__(self, name: str) -> Any:
        raise ConnectionError


def send(owner: type, method: str, *args: Any, **options: Any) -> None:
    with suppress(ConnectionError, concordat.Error):
        if inspect.iscoroutine(result := getattr(owner, method)(Unconnected(), *args, **options)):
            asyncio.run(result)


@pytest.mark.parametrize(
    ("owner", "method", "args", "options"),
    [
        (psycopg.Cursor, "execute", [INSERT.encode()], {}),
        (psycopg.Cursor, "execute", [], {"query": psycopg.sql.SQL(INSERT)}),
        (psycopg.ClientCursor, "executemany", [INSERT, []], {}),
        (psycopg.Cursor, "stream", [INSERT], {}),
        (psycopg.Cursor, "copy", [], {"statement": "COPY t (n) FROM STDIN"}),
        (psycopg.AsyncCursor, "execute", [INSERT], {}),
        (asyncpg.Connection, "execute", ["SELECT 1; TRUNCATE t"], {}),
        (asyncpg.Connection, "executemany", [], {"command": INSERT, "args": []}),
        (asyncpg.Connection, "fetchval", ["WITH gone AS (DELETE FROM t RETURNING n) SELECT count(*) FROM gone"], {}),
        (asyncpg.Connection, "fetch", ["/* audit */ update t SET n = 1"], {}),
        (asyncpg.Connection, "copy_records_to_table", ["t"], {"records": []}),
        (pymysql.Connection, "query", [bytearray(b"REPLACE INTO t VALUES ('\xff')")], {}),
        (aiomysql.Connection, "query", ["CALL debit(1)"], {}),
    ],
)
@concordat.testing.enable()
def test_a_write_fails_the_run(owner: type, method: str, args: list[Any], options: dict[str, Any]) -> None:
    with pytest.raises(concordat.RollbackOnlyError, match=r"test_drivers.py:\d+ uses a driver's own connection"):
        concordat.transaction(send)(owner, method, *args, **options)

    @concordat.transaction
    def send_outside() -> None:
        with concordat.outside():
            send(owner, method, *args, **options)

    send_outside()


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT 'insert into t', replace(a, 'b', 'c') FROM t FOR UPDATE",
        "WITH one AS (SELECT 1 FROM t FOR UPDATE) SELECT * FROM one",
        "COPY (SELECT n FROM t) TO STDOUT",
        "EXPLAIN SELECT 1",
        "BEGIN; SET LOCAL search_path = shop; COMMIT",
        "SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL;",  # asyncpg's pool sends this
    ],
)
@concordat.testing.enable()
def test_a_read_is_allowed(sql: str) -> None:
    @concordat.transaction
    def read() -> None:
        with pytest.raises(ConnectionError):  # the statement has reached the driver
            asyncio.run(asyncpg.Connection.execute(Unconnected(), sql))

    read()


@concordat.testing.enable()
def test_a_write_on_a_thread_without_the_context_fails_the_run() -> None:
    with ThreadPoolExecutor() as executor, pytest.raises(concordat.RollbackOnlyError, match=named("context-lost")):
        concordat.transaction(lambda: executor.submit(send, psycopg.Cursor, "execute", INSERT).result())()


def write_on(connection: object) -> None:
    cursor: Any = Unconnected()
    cursor.connection = connection
    with pytest.raises(ConnectionError):  # the statement has reached the driver
        psycopg.Cursor.execute(cursor, INSERT)


@concordat.testing.enable()
def test_a_django_database_with_the_option_outside_may_write() -> None:
    django.db.connections["apart"].ensure_connection()
    concordat.transaction(write_on)(django.db.connections["apart"].connection)


@concordat.testing.enable()
def test_the_connection_of_a_test_fixture_may_write() -> None:
    engine = concordat.sqlalchemy.wrap(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool))
    with engine.begin() as connection, Session(connection) as session:

        @concordat.transaction
        def work() -> None:
            session.execute(sqlalchemy.text("SELECT 1"))
            write_on(connection.connection.driver_connection)

        work()


class Prepared(Unconnected):
    _connection = None

    def __init__(self, sql: str) -> None:
        self.get_query = lambda: sql


@pytest.mark.parametrize("method", ["fetch", "fetchval", "fetchrow", "fetchmany", "executemany", "cursor"])
@concordat.testing.enable()
def test_a_write_that_asyncpg_prepared_earlier_fails_the_run(method: str) -> None:
    @concordat.transaction
    def execute(statement: Prepared) -> None:
        with suppress(ConnectionError):  # the statement has reached the driver
            asyncio.run(getattr(asyncpg.prepared_stmt.PreparedStatement, method)(statement, []))

    execute(Prepared("SELECT 1"))
    with pytest.raises(concordat.RollbackOnlyError, match=named("not-wrapped")):
        execute(Prepared(INSERT))


@pytest.mark.parametrize("driver", ["pymysql", "aiomysql"])
def test_a_driver_that_is_first_imported_in_the_run_is_guarded(driver: str) -> None:
    program = f"""
import asyncio, concordat.testing
with concordat.testing.enable():
    @concordat.transaction
    def write():
        import {driver}
        assert {driver}.__loader__ is {driver}.__spec__.loader and "concordat" not in repr({driver}.__loader__)
        asyncio.run({driver}.Connection.query(None, "{INSERT}"))
    write()
"""
    directory = Path(concordat.__file__).parents[1]
    result = subprocess.run([sys.executable, "-c", program], cwd=directory, capture_output=True, text=True)
    assert "driver's own connection" in result.stderr.splitlines()[-1]
