"""Tests of the SQL that a branch sends to PostgreSQL around application statements. test/sdk checks the effects."""

import asyncio
import itertools
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from support import named, signed

import concordat
from concordat._internal.adapters.dbapi import Connection
from concordat._internal.adapters.ordinary import note_ordinary
from concordat._internal.branch.driver import Lease
from concordat._internal.branch.pool import Database
from concordat._internal.branch.postgres import POSTGRES
from concordat._internal.wire.problem import Problem
from concordat.adapters import Arrival, IncomingRequest, Service

READ, FAILING_READ, WRITING_READ, WRITE = "SELECT 1", "SELECT 1 / 0", "TABLE writing_view", "UPDATE t SET n = 1"
SAVEPOINT, RELEASE = "SAVEPOINT concordat_0", "RELEASE SAVEPOINT concordat_0"
RESTORE, END_SHARED = "SELECT concordat.restore_settings()", "CALL concordat.end_shared_reads()"
BASELINE = "CALL concordat.begin_shared_reads(0)"
QUESTION = f"SELECT concordat.shared_reads_have_written(0, '{READ.encode().hex()}')::pg_catalog.text"
REMEMBER = "CALL concordat.remember_settings(true)"


class ServerError(Exception):
    def __init__(self, sqlstate: str, message: str = "") -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


class Server(Database):
    """A fake pool that records the SQL it receives. It doubles as its own connection and cursor."""

    autocommit = description = True

    def __init__(self, has_list: bool = False) -> None:
        super().__init__(POSTGRES, participant="shop", refusal=Problem("", ""))
        self.has_list = has_list  # the table concordat.setting has a row
        self.sent: list[str] = []
        self.parameters: list[object] = []
        self.undecided: list[tuple[object, ...]] = []  # the result of await_writers
        self.notifying_code: str | None = None
        self.connection = self

    def lease(self, wait: float) -> Lease:
        return Lease(self, int, int)

    def interrupter(self, connection: Any) -> None:
        return None

    def cursor(self) -> Server:
        return self

    def execute(self, sql: str, parameters: object = None) -> None:
        self.sent.append(sql)
        self.parameters.append(parameters)
        if sql == FAILING_READ:
            raise ServerError("22012")
        if "begin_branch" in sql and self.has_list and self.sent[-2] != REMEMBER:
            raise ServerError("YC006", "this database has settings to compare")

    def fetchall(self) -> list[tuple[object, ...]]:
        if "await_writers" in self.sent[-1]:
            return self.undecided
        if "name_branch" in self.sent[-1]:
            is_prepared = WRITE in self.sent or "name_branch(true" in self.sent[-1]
            return [("shop=id:Run45678:owner:1:q" if is_prepared else None, self.notifying_code)]
        if "_written(" in self.sent[-1]:
            return [("true" if WRITE in self.sent or WRITING_READ in self.sent else "false",)]
        return [("",)]

    def close(self) -> None:
        pass

    def since(self, sql: str) -> list[str]:
        return self.sent[self.sent.index(sql) :]

    def routines(self) -> list[str]:
        return re.findall(r"concordat\.(\w+)\(", " ".join(self.sent))


class Call:
    """A request to a service, with a connection in autocommit mode."""

    def __init__(
        self, service: Service, server: Server, tickets: dict[str, str] | None = None, method: str = "GET"
    ) -> None:
        headers = {name.lower(): value for name, value in signed(method, tickets=tickets).items()}
        incoming = service.begin(method, "/orders", Arrival(headers))
        assert isinstance(incoming, IncomingRequest)
        self.incoming, self._server = incoming, server
        self.connection = self.connect(autocommit=True)

    def connect(self, autocommit: bool) -> Connection:
        request = self.incoming._request
        return Connection(request, request.join(self._server, self._server.lease), autocommit)

    def send(self, *statements: str) -> Call:
        for sql in statements:
            with suppress(ServerError):
                self.connection.execute(sql)
        return self

    def end(self, status: int = 200) -> dict[str, str]:
        """End the request, and return the tickets for the next call in the hold."""
        assert self.incoming.end(status) is None
        return {"orders": self.incoming.receipts.split(";")[1].removeprefix("hold=orders@")}


@pytest.fixture
def service() -> Iterator[Service]:
    service = Service(incoming="accept", service_name="orders", threads=8)
    yield service
    asyncio.run(service.astop())


@pytest.fixture
def server() -> Server:
    return Server(has_list=True)


@pytest.mark.parametrize(("delay", "expected"), [(0, ["rolled back"]), (121, [])])
def test_a_missing_marker_proves_a_rollback_only_while_it_is_sure_to_be_kept(
    service: Service, monkeypatch: pytest.MonkeyPatch, delay: int, expected: list[str]
) -> None:
    class SlowServer(Server):
        def fetchall(self) -> list[tuple[object, ...]]:
            if "branch_outcome" not in self.sent[-1]:
                return super().fetchall()
            monkeypatch.setattr(time, "monotonic", lambda: monotonic() + delay)
            return [("absent",)]

    monotonic = time.monotonic
    heard: list[str] = []
    call = Call(service, SlowServer()).send(WRITE)
    with call.incoming.context():
        concordat.after_rollback(lambda: heard.append("rolled back"))
    call.end()
    asyncio.run(service.astop())
    assert heard == expected


def test_a_run_past_its_timeout_cannot_commit_although_its_timer_is_late(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, monotonic = Server(), time.monotonic
    call = Call(service, server).send(WRITE)
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 61)
    assert call.incoming.end(200) is not None
    assert "mark_branch" not in server.routines()


def test_plain_reads_share_a_savepoint_before_and_after_a_write(service: Service, server: Server) -> None:
    Call(service, server).send(READ, READ, READ, WRITE, READ, READ, READ, READ).end()
    assert server.since(SAVEPOINT)[:24] == [
        *(SAVEPOINT, READ, READ, READ, RELEASE, END_SHARED),
        *(SAVEPOINT, WRITE, RELEASE, RESTORE),
        *(SAVEPOINT, READ, RELEASE, RESTORE) * 2,
        *(BASELINE, SAVEPOINT, READ, READ, RELEASE, END_SHARED),
    ]


@pytest.mark.parametrize("first", ["SELECT debit(1)", FAILING_READ])
def test_reads_take_one_baseline_after_any_other_statement(service: Service, server: Server, first: str) -> None:
    Call(service, server).send(first, READ, READ, READ, READ).end()
    assert (server.sent.count(BASELINE), server.sent.count(SAVEPOINT)) == (1, 4)


def test_a_failed_read_is_an_ordinary_error_unless_an_earlier_one_has_written(service: Service) -> None:
    server = Server()
    Call(service, server).send(READ, FAILING_READ, WRITE).end()
    assert server.since(FAILING_READ)[1:4] == [f"ROLLBACK TO {SAVEPOINT}", RELEASE, QUESTION]

    call = Call(service, Server())
    with pytest.raises(concordat.RollbackOnlyError, match=named("read-with-side-effects")):
        call.send(WRITING_READ, FAILING_READ)
    assert call.incoming.end(200)


def test_a_failed_read_does_not_undo_what_was_sent_on_the_drivers_connection(service: Service, server: Server) -> None:
    """The database would not report a lock as a write."""
    call, lock = Call(service, server), "SELECT pg_advisory_xact_lock(1)"
    driver = call.connection.execute(READ).connection
    call.send(READ)
    driver.execute(lock)
    call.send(FAILING_READ).end()
    assert server.since(lock)[:5] == [lock, RELEASE, RESTORE, SAVEPOINT, FAILING_READ]


def test_a_read_that_writes_is_safe_in_a_local_transaction(service: Service, server: Server) -> None:
    call = Call(service, server)
    explicit = call.connect(autocommit=False)
    explicit.execute(WRITING_READ)
    explicit.commit()
    call.send(READ, FAILING_READ).end()


def test_the_failure_of_the_first_read_in_a_savepoint_undoes_nothing_else(service: Service, server: Server) -> None:
    Call(service, server).send(WRITING_READ, "SHOW timezone", FAILING_READ).end()
    assert "shared_reads_have_written" not in server.routines()


def test_a_local_transaction_and_a_read_only_connection_get_their_own_savepoints(
    service: Service, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Connection, "_is_psycopg2", True)  # the other drivers ignore read_only in autocommit mode
    call = Call(service, server).send(READ)
    explicit, read_only = call.connect(autocommit=False), call.connect(autocommit=True)
    read_only.read_only = True

    explicit.execute(READ)
    explicit.commit()
    read_only.execute(READ)
    call.send(READ).end()
    assert server.sent.count(SAVEPOINT) == 4


def test_calls_share_no_savepoint(service: Service, server: Server) -> None:
    tickets = Call(service, server, {}).send(READ, READ).end()
    assert server.since(RELEASE)[:2] == [RELEASE, END_SHARED]

    tickets = Call(service, server, tickets).send(READ, WRITE).end()
    Call(service, server, tickets).send(READ, READ).end()
    assert server.sent.count(SAVEPOINT) == 4


@pytest.mark.parametrize("status", [200, 404])
def test_a_failed_read_asks_only_about_its_own_call(service: Service, server: Server, status: int) -> None:
    tickets = Call(service, server, {}).send(READ).end(status)
    Call(service, server, tickets).send(READ, FAILING_READ).end()
    assert any("shared_reads_have_written(2," in sql for sql in server.sent)


def test_many_subtransactions_are_counted_over_calls_and_logged_once(
    service: Service, caplog: pytest.LogCaptureFixture
) -> None:
    batch = Call(service, Server())
    connection = batch.connect(autocommit=False)
    for _ in range(100):
        connection.execute(WRITE)
    connection.commit()
    batch.send(*[READ] * 100, *[WRITE] * 62).end()
    assert "subtransactions" not in caplog.text

    server = Server()
    tickets = Call(service, server, {}).send(*[WRITE] * 63).end()
    Call(service, server, tickets).send(WRITE).end()
    assert "GET '/orders' wrote data in 64" in caplog.text

    Call(service, Server()).send(*[WRITE] * 64).end()
    assert len(caplog.records) == 1


@pytest.mark.parametrize(
    ("statements", "is_prepared"),
    [(["SELECT Announce(1)"], True), (["SELECT total(1)"], False), ([f"SELECT total({i})" for i in range(257)], True)],
)
def test_a_read_that_may_have_notified_is_prepared(service: Service, statements: list[str], is_prepared: bool) -> None:
    server = Server()
    server.notifying_code = r"\bannounce\b"
    Call(service, server).send(*statements).incoming.end(200)
    assert ("mark_branch" in server.routines()) == is_prepared


@pytest.mark.parametrize("is_marked", [False, True])
def test_a_marked_connection_is_asked_for_its_locks_once(service: Service, is_marked: bool) -> None:
    server = Server()
    note_ordinary(POSTGRES, "SELECT PG_Advisory_Lock(1)" if is_marked else READ, lambda: server)
    for _ in range(2):
        Call(service, server).send(READ).incoming.end(200)
    assert server.routines().count("exempt_locks") == is_marked
    assert sum("'checked'" in sql for sql in server.sent) == is_marked


class PipelineServer(Server):
    """Has psycopg's pipeline, whose end raises ``errors``, each in place of the one before."""

    closed = False

    def __init__(self, *errors: Exception, answers: bool = True, is_left_open: bool = False) -> None:
        super().__init__()
        self.pgresult = object() if answers else None
        self.pgconn = SimpleNamespace(pipeline_status=int(is_left_open))
        self.returned: list[str] = []
        self._errors = errors

    def lease(self, wait: float) -> Lease:
        return Lease(self, lambda: self.returned.append("released"), lambda: self.returned.append("discarded"))

    def execute(self, sql: str, parameters: object = None, prepare: bool = True) -> None:
        super().execute(sql, parameters)

    @contextmanager
    def pipeline(self) -> Iterator[None]:
        yield
        for earlier, later in itertools.pairwise(self._errors):
            later.__context__ = earlier
        raise self._errors[-1]


@pytest.fixture
def _carries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concordat._internal.adapters.dbapi.can_carry", lambda *args: True)


@pytest.mark.usefixtures("_carries")
@pytest.mark.parametrize(("has_begun", "undo"), [(True, f"ROLLBACK TO {SAVEPOINT}"), (False, "ROLLBACK")])
def test_a_pipeline_reports_its_first_error(service: Service, has_begun: bool, undo: str) -> None:
    server = PipelineServer(psycopg.errors.SyntaxError(), psycopg.errors.PipelineAborted(), answers=has_begun)
    call = Call(service, server)
    with pytest.raises(psycopg.errors.SyntaxError):
        call.connection.execute(WRITE)
    assert server.since(WRITE) == [WRITE, undo]
    call.incoming.end(500)


@pytest.mark.usefixtures("_carries")
@pytest.mark.parametrize(("is_left_open", "returned"), [(True, "discarded"), (False, "released")])
def test_a_pipeline_with_unread_results_is_not_used_again(service: Service, is_left_open: bool, returned: str) -> None:
    server = PipelineServer(TimeoutError("from a signal handler"), is_left_open=is_left_open)
    call = Call(service, server)
    with pytest.raises(TimeoutError):
        call.connection.execute(WRITE)
    call.incoming.end(500)
    assert (server.since(WRITE) == [WRITE], server.returned) == (is_left_open, [returned])
