"""Tests that a run can continue after a failed call only if that call's reads stay protected or are reported."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from support import signed

from concordat._internal.adapters.dbapi import Connection
from concordat._internal.branch.driver import Lease
from concordat._internal.branch.pool import Database
from concordat._internal.branch.postgres import POSTGRES
from concordat._internal.wire.problem import Problem
from concordat.adapters import Arrival, IncomingRequest, Reply, Service

LOST_HOLD = "failed conflict lost-hold;"


class Shop(Database):
    """A fake PostgreSQL pool in which every read is protected. It doubles as its own connection and cursor."""

    autocommit = description = True

    def __init__(self) -> None:
        super().__init__(POSTGRES, participant="shop", refusal=Problem("", ""))
        self.sent: list[str] = []
        self.broken = self.in_use = False

    def lease(self, wait: float) -> Lease:
        def release() -> None:
            self.in_use = False

        self.in_use = True
        return Lease(self, release, release)

    def interrupter(self, connection: Any) -> None:
        return None

    def cursor(self) -> Shop:
        return self

    def execute(self, sql: str) -> None:
        if self.broken:
            raise ConnectionResetError
        self.sent.append(sql)

    def fetchall(self) -> list[tuple[str]]:
        return [("shop" if "protected_reads" in self.sent[-1] else "",)]

    def close(self) -> None:
        pass


@pytest.fixture
def service() -> Iterator[Service]:
    service = Service(incoming="accept", service_name="orders", threads=8)
    yield service
    asyncio.run(service.astop())


def arrival(**header: Any) -> Arrival:
    return Arrival({name.lower(): value for name, value in signed(**header).items()})


def read(service: Service, shop: Shop, tickets: dict[str, str] | None) -> IncomingRequest:
    incoming = service.begin("GET", "/", arrival(tickets=tickets))
    assert isinstance(incoming, IncomingRequest)
    request = incoming._request
    Connection(request, request.join(shop, shop.lease), autocommit=True).execute("SELECT balance FROM accounts")
    return incoming


def hold(incoming: IncomingRequest) -> dict[str, str]:
    assert incoming.end(200) is None
    return {"orders": incoming.receipts.split(";")[1].removeprefix("hold=orders@")}


def drop(service: Service, tickets: dict[str, str]) -> str:
    reply = service.begin("OPTIONS", "/", arrival(tickets=tickets, end="drop"))
    assert isinstance(reply, Reply)
    return dict(reply.headers)["Concordat-Receipts"]


def test_only_the_first_drop_can_report_the_reads(service: Service) -> None:
    tickets = hold(read(service, Shop(), {}))
    assert drop(service, tickets).startswith("none;read=shop;")
    assert drop(service, tickets).startswith(LOST_HOLD)


def test_a_drop_during_a_call_cannot_report_the_reads(service: Service) -> None:
    shop = Shop()
    tickets = hold(read(service, shop, {}))
    running = read(service, shop, tickets)

    answer = drop(service, tickets)
    running.end(200)
    assert answer.startswith(LOST_HOLD)
    assert not shop.in_use


def test_a_drop_that_has_lost_a_connection_cannot_report_the_reads(service: Service) -> None:
    shop = Shop()
    tickets = hold(read(service, shop, {}))
    shop.broken = True
    assert drop(service, tickets).startswith(LOST_HOLD)


def test_a_failed_request_that_has_lost_its_connection_fails_the_run(service: Service) -> None:
    shop = Shop()
    incoming = read(service, shop, None)
    shop.broken = True

    incoming.end(404)
    assert incoming.receipts.startswith("failed rollback-only;")
    assert not shop.in_use


def test_a_branch_of_a_forgotten_step_stays_open(service: Service) -> None:
    shop, other = Shop(), Shop()
    first = hold(read(service, shop, {}))
    hold(read(service, other, first))

    hold(read(service, shop, first))
    assert "ROLLBACK TO SAVEPOINT concordat_call_2" in other.sent
    assert other.in_use

    drop(service, first)
    assert not other.in_use
