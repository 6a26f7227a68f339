"""The database that python_guards_test.go has prepared. It has a table, and a function that adds a row to it."""

import json
import os

from sqlalchemy import URL, NullPool, create_engine

POOL = json.loads(os.environ["POOLS"])["a"]
IS_POSTGRES = POOL["kind"] == "postgres"
LOGIN = {name: POOL[name] for name in ("host", "port", "user", "password", "database")}
# PyMySQL would load the system's certificates for every connection.
OPTIONS = {} if IS_POSTGRES else {"ssl_disabled": True}

PARTICIPANT = POOL["participant"] or None
TABLE = os.environ["TABLE"]
INSERT, SELECT = f"INSERT INTO {TABLE} VALUES (1)", f"SELECT count(*) FROM {TABLE}"


def url(driver=None):
    name = f"postgresql+{driver or 'psycopg'}" if IS_POSTGRES else f"mysql+{driver or 'pymysql'}"
    return URL.create(name, POOL["user"], POOL["password"], POOL["host"], POOL["port"], POOL["database"])


def new_engine(driver=None):
    return create_engine(url(driver), poolclass=NullPool, connect_args=OPTIONS)


_observer = new_engine()


def take_rows():
    """Empty the table, and return the number of rows that had committed."""
    with _observer.begin() as connection:
        return connection.exec_driver_sql(f"DELETE FROM {TABLE}").rowcount
