"""What wrapping an engine keeps and refuses."""

import asyncio
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from support import handle, signed

import concordat.sqlalchemy
import concordat.testing


def test_an_engine_stays_wrapped_after_dispose() -> None:
    engine = sqlalchemy.create_engine("postgresql+psycopg://", pool_timeout=7)
    concordat.sqlalchemy.wrap(engine, strict=True).dispose()
    assert isinstance(engine.pool, sqlalchemy.QueuePool)
    assert engine.pool.timeout() == 7
    with pytest.raises(concordat.NoTransactionError):
        engine.execution_options(isolation_level="AUTOCOMMIT").connect()


def test_a_participant_cannot_inject_sql() -> None:
    with pytest.raises(ValueError, match="participant"):
        concordat.sqlalchemy.wrap(sqlalchemy.create_engine("postgresql+psycopg://"), participant="a'b")


def test_an_unknown_driver_is_refused_at_its_first_use_in_a_transaction() -> None:
    engine = concordat.sqlalchemy.wrap(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool))
    engine.connect().close()
    assert "sqlite+pysqlite cannot take part: use PostgreSQL" in handle(engine.connect).text


def test_a_missing_private_part_is_an_error_at_the_start() -> None:
    engine = sqlalchemy.create_engine("postgresql+psycopg://")
    del vars(engine.pool)["_timeout"]
    with pytest.raises(RuntimeError, match="needs SQLAlchemy"):
        concordat.sqlalchemy.wrap(engine)


def test_a_service_that_wraps_no_engine_commits_nothing_alone() -> None:
    environ = {"REQUEST_METHOD": "GET", "HTTP_CONCORDAT_TRANSACTION": signed()["Concordat-Transaction"]}
    program = f"""
import concordat.wsgi, sqlalchemy
engine = sqlalchemy.create_engine("sqlite://")
print(*concordat.wsgi.Middleware(lambda *_: engine.connect().exec_driver_sql("SELECT 1"))({environ}, print))
"""
    output = subprocess.check_output(
        [sys.executable, "-c", program], cwd=Path(concordat.__file__).parents[1], text=True
    )
    assert "failed rollback-only" in output
    assert "concordat.sqlalchemy.wrap" in output


def test_an_asyncio_engine_is_refused_in_a_blocking_request() -> None:
    engine = concordat.sqlalchemy.wrap(create_async_engine("postgresql+asyncpg://"))
    assert "ASGI middleware" in handle(lambda: asyncio.run(engine.connect().start())).text


@pytest.mark.parametrize("allowed", [False, True])
@concordat.testing.enable()
def test_a_commit_listener_is_not_told_of_the_local_commit_unless_it_expects_that(allowed: bool) -> None:
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    session, events = Session(concordat.sqlalchemy.wrap(engine, allow_commit_listeners=allowed)), []
    sqlalchemy.event.listen(session, "after_commit", lambda _: concordat.after_commit(lambda: events.append("sent")))

    @concordat.transaction
    def work() -> None:
        with session.begin():
            session.execute(sqlalchemy.text("CREATE TABLE t (n int)"))
        events.append("returned")

    with nullcontext() if allowed else pytest.raises(concordat.RollbackOnlyError, match="allow_commit_listeners"):
        work()
    assert events == (["returned", "sent"] if allowed else [])
