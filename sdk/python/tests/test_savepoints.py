"""Model-based tests of sessions that share a branch, using SQLite's savepoints."""

import random
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

import pytest
from support import named

import concordat
from concordat._internal.adapters.dbapi import Connection
from concordat._internal.branch.driver import Lease
from concordat._internal.branch.pool import Database
from concordat._internal.branch.postgres import POSTGRES
from concordat._internal.request.request import Request
from concordat._internal.runtime import Threads, drive
from concordat._internal.wire.problem import Problem
from concordat._internal.wire.signing import TransactionHeader, Waits


class Driver:
    """A SQLite connection that looks like a PostgreSQL connection to a branch."""

    autocommit = True
    isolation_level = None

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection
        self.prepared: set[int] | None = None
        self.depth = 0

    def cursor(self) -> Driver:
        return self

    def execute(self, sql: str, parameters: object = None) -> None:
        self.depth += sql.startswith("SAVEPOINT") - sql.startswith("RELEASE")
        if sql.startswith("PREPARE"):
            self.prepared = {n for (n,) in self.connection.execute("SELECT n FROM t")}
            return
        if "await_writers" in sql:
            sql = "SELECT 1 WHERE false"
        if sql.startswith("SHOW"):
            sql = "SELECT 'read committed'"
        if "concordat." in sql or "pg_catalog." in sql:  # stub out the routines: no read has side effects here
            sql = "SELECT 'p=id:Run45678:owner:1:q', NULL" if "name_branch" in sql else "SELECT ''"
        cursor = self.connection.execute("" if sql.startswith("SET LOCAL") else sql)
        self.description, self.fetchall = cursor.description, cursor.fetchall

    def close(self) -> None:
        pass


class Pool(Database):
    def __init__(self, driver: Driver) -> None:
        super().__init__(POSTGRES, participant=None, refusal=Problem("", ""))
        self.driver = driver

    def lease(self, wait: float) -> Lease:
        return Lease(self.driver, lambda: None, lambda: pytest.fail("the connection is discarded"))

    def interrupter(self, connection: Any) -> None:
        return None


class Timeless(Threads):
    def later(self, seconds: float, step: object) -> threading.Timer:
        return threading.Timer(seconds, int)  # never started


@contextmanager
def sessions(count: int) -> Iterator[tuple[Request, Driver, list[Connection]]]:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.execute("CREATE TABLE t (n int)")
        request = Request(
            Timeless(), TransactionHeader("id", "Run45678", 60_000, 1000, 0, Waits.LONG, 0), [], None, "its timeout"
        )
        driver = Driver(connection)
        pool = Pool(driver)
        scheduler = request.join(pool, pool.lease)
        yield request, driver, [Connection(request, scheduler, autocommit=i == 2) for i in range(count)]


def interleave(seed: int, count: int) -> str:
    """Run a random interleaving and return its outcome. A commit must match what separate connections would produce."""
    choose = random.Random(seed)
    committed: set[int] = set()
    levels: list[list[set[int]]] = [[set()] for _ in range(count)]  # the writes since each open savepoint
    unfinished: set[int] = set()  # the sessions whose open transaction has sent a write
    with sessions(count) as (request, driver, connections):
        with suppress(concordat.RollbackOnlyError):
            for n in range(14):
                i = choose.randrange(count)
                session, own = connections[i], levels[i]
                action = choose.choice(["read", "write", "write", "commit", "rollback", "savepoint", "release", "back"])
                if action == "read":
                    session.execute("SELECT n FROM t")
                elif action == "write":
                    session.execute(f"INSERT INTO t VALUES ({n})")
                    (committed if session.autocommit else own[-1]).add(n)
                    unfinished |= set() if session.autocommit else {i}
                elif action in ("commit", "rollback"):
                    getattr(session, action)()
                    committed.update(*own if action == "commit" else ())
                    own[:] = [set()]
                    unfinished.discard(i)
                elif action == "savepoint" and not session.autocommit:
                    session.execute(f"SAVEPOINT s{len(own)}")  # the sessions use the same names
                    own.append(set())
                elif len(own) > 1:
                    depth = choose.randrange(1, len(own))
                    session.execute(f"{'RELEASE' if action == 'release' else 'ROLLBACK TO'} SAVEPOINT s{depth}")
                    if action == "release":
                        own[depth - 1 :] = [set().union(*own[depth - 1 :])]
                    else:
                        own[depth:] = [set()]

        left_open = any(writes for own in levels for writes in own)
        if not drive(request.vote(succeeded=True)):
            assert request.state.failure
            if "overlap" in request.state.failure.problem:
                return "overlap"
            assert "still open" in request.state.failure.problem
            assert unfinished
            return "left open"
        assert not left_open
        assert (driver.prepared or set()) == committed, f"seed {seed}"
        return "committed"


def test_one_session_commits_unless_it_leaves_writes_open() -> None:
    assert {interleave(seed, 1) for seed in range(300)} == {"committed", "left open"}


def test_sessions_never_undo_each_other_silently() -> None:
    assert {interleave(seed, 3) for seed in range(1500)} == {"committed", "left open", "overlap"}


def test_a_reader_neither_hinders_writers_nor_piles_up_savepoints() -> None:
    with sessions(2) as (request, driver, (reader, writer)):
        reader.execute("SELECT n FROM t")
        for n in range(100):
            writer.execute(f"INSERT INTO t VALUES ({n})")
            writer.commit()
        assert driver.depth <= 3
        reader.close()
        assert drive(request.vote(succeeded=True))
        assert driver.prepared == set(range(100))


def test_a_commit_after_the_request_fails_if_it_would_lose_writes() -> None:
    with sessions(2) as (request, _, (reader, writer)):
        reader.execute("SELECT n FROM t")
        writer.execute("INSERT INTO t VALUES (1)")
        drive(request.vote(succeeded=True))
        reader.commit()
        with pytest.raises(concordat.NoTransactionError):
            writer.commit()


def test_a_session_of_the_run_is_refused_for_outside_work() -> None:
    with sessions(1) as (request, _, (session,)):
        with concordat.outside(), pytest.raises(concordat.Error, match=named("connection-shared")):
            session.execute("INSERT INTO t VALUES (1)")
        drive(request.vote(succeeded=False))


@pytest.mark.parametrize("sql", ["SAVEPOINT %s", "ROLLBACK TO sp_%s", "SELECT 1; ROLLBACK TO s"])
def test_a_savepoint_command_that_cannot_be_tracked_forbids_the_commit(sql: str) -> None:
    with sessions(1) as (request, driver, (session,)):
        session.execute("INSERT INTO t VALUES (1)")
        with pytest.raises(concordat.Error, match=named("transaction-control")):
            session.execute(sql)

        with suppress(concordat.Error):
            session.commit()
        assert not drive(request.vote(succeeded=True))
        assert driver.prepared is None
