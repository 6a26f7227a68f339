"""psycopg2 and asyncmy, whose compiled classes need guards of their own, and each order of imports."""

import asyncio
import functools
import io
import subprocess
import sys
from contextlib import closing, suppress

import asyncmy
import asyncmy.cursors
import peewee
import psycopg2
import psycopg2.pool
import pytest
from database import INSERT, IS_POSTGRES, LOGIN, PARTICIPANT, SELECT, TABLE, take_rows, url
from psycopg2 import connect, extensions, extras, sql
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

import concordat
import concordat.sqlalchemy

transaction = concordat.transaction(timeout=60, deadline=90)
on_postgres = pytest.mark.skipif(not IS_POSTGRES, reason="psycopg2 needs PostgreSQL")
on_mysql = pytest.mark.skipif(IS_POSTGRES, reason="asyncmy needs MySQL or MariaDB")
REFUSAL = r"test_drivers.py:\d+ uses a driver's own connection.*\[not-wrapped\]"
INSERT_VALUE = f"INSERT INTO {TABLE} VALUES (%s)"


class OwnCursor(extensions.cursor):
    def execute(self, sql, args=None):
        return extensions.cursor.execute(self, sql, args)  # as in psycopg2's manual

    def insert(self):
        super().execute(INSERT)


class OwnConnection(extensions.connection):
    def __init__(self, dsn, label="own"):
        super().__init__(dsn)
        self.label = label

    def cursor(self, *args, **options):
        return super().cursor(*args, **{"cursor_factory": OwnCursor, **options})


def with_later_factory():
    connection = connect(**LOGIN)
    connection.cursor_factory = extras.NamedTupleCursor
    return connection


# How to connect, and the classes that the connection and its cursors must have.
PLAIN = extensions.connection
CONNECTIONS = {
    "connect": (lambda: psycopg2.connect(**LOGIN), PLAIN, extensions.cursor),
    "connect, imported by name": (lambda: connect(**LOGIN), PLAIN, extensions.cursor),
    "a pool": (lambda: psycopg2.pool.ThreadedConnectionPool(1, 1, **LOGIN).getconn(), PLAIN, extensions.cursor),
    "cursor_factory": (lambda: connect(**LOGIN, cursor_factory=extras.RealDictCursor), PLAIN, extras.RealDictCursor),
    "a later cursor_factory": (with_later_factory, PLAIN, extras.NamedTupleCursor),
    "a function for cursors": (lambda: connect(**LOGIN, cursor_factory=functools.partial(OwnCursor)), PLAIN, OwnCursor),
    "DictConnection": (lambda: connect("", extras.DictConnection, **LOGIN), extras.DictConnection, extras.DictCursor),
    "an own class": (lambda: connect("", OwnConnection, **LOGIN), OwnConnection, OwnCursor),
    "a function": (lambda: connect("", lambda dsn: OwnConnection(dsn, "other"), **LOGIN), OwnConnection, OwnCursor),
    "a function for the C type": (lambda: connect("", lambda dsn: PLAIN(dsn), **LOGIN), PLAIN, extensions.cursor),
}
WRITES = {
    "by keyword": lambda cursor: cursor.execute(query=INSERT),
    "composed": lambda cursor: cursor.execute(sql.SQL("INSERT INTO {} VALUES (1)").format(sql.Identifier(TABLE))),
    "executemany": lambda cursor: cursor.executemany(INSERT_VALUE, [[1]]),
    "execute_values": lambda cursor: extras.execute_values(cursor, f"INSERT INTO {TABLE} VALUES %s", [[1]]),
    "execute_batch": lambda cursor: extras.execute_batch(cursor, INSERT_VALUE, [[1]]),
    "copy_from": lambda cursor: cursor.copy_from(io.StringIO("1\n"), TABLE),
    "copy_expert": lambda cursor: cursor.copy_expert(f"COPY {TABLE} FROM STDIN", io.StringIO("1\n")),
    "a DictCursor": lambda cursor: cursor.connection.cursor(None, extras.DictCursor).execute(INSERT),
    "a cursor's own method": lambda cursor: cursor.connection.cursor(cursor_factory=OwnCursor).insert(),
}


def check_guarded(write):
    @transaction
    def swallow():
        with suppress(concordat.Error):
            write()

    @transaction
    def write_outside():
        with concordat.outside():
            write()

    with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
        swallow()
    assert take_rows() == 0
    write()
    write_outside()
    assert take_rows() == 2


@on_postgres
@pytest.mark.parametrize("way", CONNECTIONS)
def test_a_psycopg2_connection_is_guarded_and_keeps_its_classes(way):
    open_connection, connection_class, cursor_class = CONNECTIONS[way]
    with closing(open_connection()) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        assert isinstance(connection, connection_class)
        assert isinstance(cursor, cursor_class)
        assert type(cursor).__name__ == cursor_class.__name__

        transaction(cursor.execute)(SELECT)
        check_guarded(lambda: cursor.execute(INSERT))


@on_postgres
@pytest.mark.parametrize("way", WRITES)
def test_each_write_of_psycopg2_is_guarded(way):
    with closing(connect(**LOGIN)) as connection:
        connection.autocommit = True
        assert connection.cursor_factory is None
        check_guarded(lambda: WRITES[way](connection.cursor()))


@on_postgres
def test_peewee_is_guarded():
    database = peewee.PostgresqlDatabase(**LOGIN)

    class Entry(peewee.Model):
        n = peewee.IntegerField()

        class Meta:
            table_name, primary_key = TABLE, False

    with closing(database), database.bind_ctx([Entry]):
        assert transaction(Entry.select().count)() == 0
        check_guarded(lambda: Entry.insert(n=1).execute())


class Traced:
    """A tracer's proxy for a connection."""

    def __init__(self, connection):
        vars(self)["connection"] = connection

    def __getattr__(self, name):
        return getattr(self.connection, name)

    def __setattr__(self, name, value):
        setattr(self.connection, name, value)


@on_postgres
@pytest.mark.parametrize("proxy", [lambda connection: connection, Traced])
def test_a_wrapped_engine_may_write_through_psycopg2(proxy, monkeypatch):
    monkeypatch.setattr(extras, "register_uuid", lambda *args: None)  # it accepts no proxy
    options = {"creator": lambda: proxy(connect(**LOGIN)), "use_native_hstore": False, "pool_size": 1}
    engine = concordat.sqlalchemy.wrap(create_engine(url("psycopg2"), **options), participant=PARTICIPANT)

    @transaction
    def write():
        with engine.begin() as connection:
            connection.exec_driver_sql(INSERT)

    write()
    engine.dispose()
    assert take_rows() == 1


def run_program(*lines):
    """Run a program whose transaction function has the last line, and return what became of that transaction."""
    program = f"""
LOGIN = {LOGIN!r}
{"\n".join(lines[:-1])}
try:
    concordat.Client().run(lambda: {lines[-1]}, timeout=60, deadline=90)
except concordat.Error as error:
    print(error.error_name)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    return result.stdout.strip() or result.stderr


OPEN = "connection = connect(**LOGIN); connection.autocommit = True"


@on_postgres
@pytest.mark.parametrize(
    ("lines", "cursor"),
    [
        (["import concordat", "from psycopg2 import connect", OPEN], ""),
        (["from psycopg2 import connect", "import concordat", OPEN], ""),
        (["from psycopg2 import connect", OPEN, "import concordat"], ""),
        (["from psycopg2 import connect, extras", OPEN, "import concordat"], "cursor_factory=extras.DictCursor"),
        (
            [
                "from psycopg2 import connect, extras",
                OPEN.replace("**", "'', extras.DictConnection, **"),
                "import concordat",
            ],
            "",
        ),
    ],
)
def test_psycopg2_is_guarded_in_any_order_of_imports(lines, cursor):
    assert run_program(*lines, f"connection.cursor({cursor}).execute({INSERT!r})") == "not-wrapped"
    assert take_rows() == 0


@pytest.mark.parametrize("statement", ["lazy import sqlalchemy", "lazy import sqlalchemy.orm", "import sqlalchemy"])
def test_sqlalchemy_is_guarded_if_a_run_is_the_first_to_use_it(statement):
    # The driver's guard would let this statement pass, so only that of SQLAlchemy can refuse it.
    address = url("psycopg2" if IS_POSTGRES else None).render_as_string(hide_password=False)
    engine = f"sqlalchemy.create_engine({address!r}, isolation_level='AUTOCOMMIT')"
    write = f"{engine}.connect().exec_driver_sql('SELECT add_{TABLE}()')"
    assert run_program("import concordat", statement, write) == "not-wrapped"
    assert take_rows() == 0


async def with_prepared_statement(connection, older_cursor):
    await (await connection.prepare(INSERT)).execute()


ASYNCMY_WRITES = {
    "execute": lambda connection, older: connection.cursor().execute(INSERT_VALUE, [1]),
    "executemany": lambda connection, older: connection.cursor().executemany(INSERT_VALUE, [[1]]),
    "a DictCursor": lambda connection, older: connection.cursor(asyncmy.cursors.DictCursor).execute(INSERT),
    "an SSCursor": lambda connection, older: connection.cursor(cursor=asyncmy.cursors.SSCursor).execute(INSERT),
    "an older cursor": lambda connection, older: older.execute(INSERT),
    "prepare": with_prepared_statement,
}


@on_mysql
@pytest.mark.parametrize("cache", [0, 8])
@pytest.mark.parametrize("way", ASYNCMY_WRITES)
def test_each_write_of_asyncmy_is_guarded(way, cache):
    async def main():
        async with asyncmy.connect(**LOGIN, autocommit=True, stmt_cache_size=cache) as connection:
            write = functools.partial(ASYNCMY_WRITES[way], connection, connection.cursor())
            await write()

            @transaction
            async def work(sends):
                assert await connection.cursor().execute(SELECT) == 1
                with suppress(concordat.Error):
                    await sends()

            async def write_outside():
                with concordat.outside():
                    await write()

            with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
                await work(write)
            await work(write_outside)

    asyncio.run(main())
    assert take_rows() == 2


@on_mysql
def test_a_wrapped_engine_may_write_through_asyncmy():
    engine = concordat.sqlalchemy.wrap(create_async_engine(url("asyncmy"), poolclass=NullPool), participant=PARTICIPANT)

    @transaction
    async def write():
        async with engine.begin() as connection:
            await connection.exec_driver_sql(INSERT)

    asyncio.run(write())
    assert take_rows() == 1
