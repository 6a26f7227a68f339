"""Tests of situations in serializable runs (L17) that the black-box suite in test/sdk cannot trigger."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from support import signed
from test_postgres import READ, Server, ServerError

from concordat._internal.adapters.dbapi import Connection
from concordat.adapters import Arrival, IncomingRequest, OutgoingCall, Service

BRANCH = "id:Run45678:owner:1:q"


class FailingServer(Server):
    """A fake database in which one routine fails. Its driver does not support batches."""

    def __init__(self, routine: str = "none", sqlstate: str = "") -> None:
        super().__init__()
        self._routine, self._sqlstate = routine, sqlstate

    def execute(self, sql: str, parameters: object = None) -> None:
        super().execute(sql)
        if f"concordat.{self._routine}(" in sql:
            raise ServerError(self._sqlstate)

    def fetchall(self) -> list[tuple[object, ...]]:
        return [(f"shop={BRANCH}" if "name_branch(true" in self.sent[-1] else "", None)]


@pytest.fixture
def service() -> Iterator[Service]:
    service = Service(incoming="accept", isolation="SERIALIZABLE", service_name="orders", threads=8)
    yield service
    asyncio.run(service.astop())


def begin(service: Service, **header: Any) -> IncomingRequest:
    headers = {name.lower(): value for name, value in signed(serializable=True, **header).items()}
    incoming = service.begin("GET", "/", Arrival(headers))
    assert isinstance(incoming, IncomingRequest)
    return incoming


def read(service: Service, server: Server) -> str:
    """Return the header of a request that reads and succeeds."""
    incoming = begin(service)
    request = incoming._request
    Connection(request, request.join(server, server.lease), autocommit=True).execute(READ)
    incoming.end(200)
    return incoming.receipts


def test_a_read_is_prepared_and_validated(service: Service) -> None:
    server = FailingServer()
    assert read(service, server).startswith(f"1 shop={BRANCH};serializable;")
    assert server.since(f"PREPARE TRANSACTION '{BRANCH}'")[1:] == [
        "BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE",
        f"CALL concordat.validate_branch('{BRANCH}', 1000)",
        "ROLLBACK",
    ]


def test_a_branch_that_fails_its_validation_is_rolled_back(service: Service) -> None:
    server = FailingServer("validate_branch", "40001")
    assert read(service, server).startswith("failed conflict serialization;")
    assert server.sent[-2:] == ["ROLLBACK", f"ROLLBACK PREPARED '{BRANCH}'"]


def test_a_read_only_session_is_refused(service: Service) -> None:
    header = read(service, FailingServer("mark_branch", "25006"))
    assert header.startswith("failed rollback-only;")
    assert "primary" in header


@pytest.mark.parametrize("tickets", [None, {}])
def test_a_failed_request_confirms_nothing_while_a_call_is_open(service: Service, tickets: object) -> None:
    idle = begin(service, tickets=tickets)
    idle.end(404)
    assert idle.receipts.startswith("none;serializable;")

    calling = begin(service, tickets=tickets)
    with calling.context(), OutgoingCall():
        calling.end(404)
    assert calling.receipts.startswith("none;service=")
