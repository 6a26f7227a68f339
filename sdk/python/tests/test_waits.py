"""Tests of how a caller reacts to slow statements, lost sessions and maintenance. test/sdk has real lock waits."""

import re
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from support import named
from test_one_phase import Shop
from test_postgres import WRITE, Server, ServerError

import concordat
from concordat._internal.adapters.dbapi import Connection
from concordat._internal.branch.driver import Lease
from concordat._internal.cluster.client import Cluster
from concordat._internal.cluster.nodes import Json
from concordat._internal.request.context import require_request

DRAIN = "concordat: the database is being drained [database-interrupted]"


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Shop:
    return Shop(monkeypatch)


@pytest.fixture
def advance(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Stop the clock, and return a function that moves it."""
    now = [time.monotonic()]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return lambda seconds: now.__setitem__(0, now[0] + seconds)


def policies(shop: Shop) -> list[str]:
    return re.findall(r"waits => '(\w+)'", " ".join(shop.sent))


def raise_(error: Exception) -> None:
    raise error


def test_a_slow_statement_fails_only_a_short_run(shop: Shop, advance: Callable[[float], None]) -> None:
    events: list[Callable[[], None]] = [lambda: raise_(ServerError("40P01")), lambda: advance(2), lambda: advance(2)]
    shop.during[WRITE] = lambda: events.pop(0)()

    shop.client.run(shop.work, one_phase_commit=True, max_retries=5)
    assert policies(shop) == ["limited", "short", "limited"]
    assert len(set(re.findall(r"began => (\d+)", " ".join(shop.sent)))) == 1


@pytest.mark.parametrize("has_earlier_state", [False, True])
def test_a_session_with_earlier_state_is_checked(
    shop: Shop, advance: Callable[[float], None], monkeypatch: pytest.MonkeyPatch, has_earlier_state: bool
) -> None:
    monkeypatch.setattr(shop, "lease", lambda wait: Lease(shop, int, int, has_earlier_state=has_earlier_state))
    shop.during[WRITE] = lambda: advance(6)

    with pytest.raises(concordat.ConflictError, match=named("slow-statement")) if has_earlier_state else nullcontext():
        shop.transact()
    assert policies(shop) == ["checked" if has_earlier_state else "long"]


@pytest.mark.parametrize(
    ("cause", "name"), [(None, "connection-lost"), ("DEADLOCK", "deadlock"), ("LOCK_TIMEOUT", "lock-timeout")]
)
def test_a_lost_session_takes_its_name_from_the_cluster(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, cause: str | None, name: str
) -> None:
    async def release(*arguments: object) -> Json:
        return {"outcome": "ABORT", "failure": cause}

    def work() -> None:
        with suppress(Exception):
            shop.work()

    monkeypatch.setattr(Cluster, "release", release)
    shop.fail(WRITE, ServerError("57P01"))
    with pytest.raises(concordat.ConflictError, match=named(name)):
        shop.client.run(work)


@pytest.mark.parametrize("error", [ServerError("08001"), TypeError("cannot adapt"), TimeoutError()])
def test_an_error_that_the_session_survives_is_no_conflict(shop: Shop, error: Exception) -> None:
    shop.fail(WRITE, error)
    with pytest.raises(type(error)):
        shop.transact()


def test_a_run_that_expires_during_its_prepare_fails(
    shop: Shop, advance: Callable[[float], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    def execute(sql: str) -> None:
        Server.execute(shop, sql)
        advance(11 if sql.startswith("PREPARE") else 0)

    monkeypatch.setattr(shop, "execute", execute)
    with pytest.raises(concordat.RunTimeoutError):
        shop.client.run(shop.work)
    assert "submit" not in shop.cluster_calls


class DrainedPool(Server):
    """A pool that opens a new connection for each checkout, of which the first few cannot begin a branch."""

    def __init__(self, refusals: int, pause: Callable[[float], None]) -> None:
        super().__init__()
        self.refusals, self.pause = refusals, pause
        self.connections: list[Server] = []
        self.in_use: list[Server] = []

    def lease(self, wait: float) -> Lease:
        class Drained(Server):
            def execute(self, sql: str, parameters: object = None) -> None:
                super().execute(sql)
                if "begin_branch" in sql:
                    raise ServerError("YC009", DRAIN)

        def release() -> None:
            self.in_use.remove(connection)

        connection = Drained() if len(self.connections) < self.refusals else Server()
        self.connections.append(connection)
        self.in_use.append(connection)
        return Lease(connection, release, release, set_aside=release)

    def wait(self, future: Any, seconds: float) -> None:
        assert not self.in_use
        self.pause(seconds)

    def work(self) -> None:
        request = require_request("the test")
        cursor = Connection(request, request.join(self, self.lease), autocommit=True).cursor()
        cursor.arraysize = 7
        cursor.execute(WRITE)


def test_a_cursor_follows_the_begin_to_its_next_connection(shop: Shop, advance: Callable[[float], None]) -> None:
    pool = DrainedPool(2, advance)
    assert shop.client.run(pool.work, one_phase_commit=True).one_phase
    assert [WRITE in each.sent for each in pool.connections] == [False, False, True]
    assert vars(pool.connections[-1])["arraysize"] == 7
    assert not pool.in_use


def test_a_wait_for_maintenance_leaves_a_quarter_of_the_run(shop: Shop, advance: Callable[[float], None]) -> None:
    pool, started = DrainedPool(1000, advance), time.monotonic()
    with pytest.raises(concordat.ConflictError, match=named("database-interrupted")):
        shop.client.run(pool.work, timeout=4)
    assert time.monotonic() - started == pytest.approx(3, abs=0.15)
    assert not pool.in_use
