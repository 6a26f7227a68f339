"""Tests of test mode. test_django.py covers its use inside a Django TestCase."""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import fastapi
import fastapi.testclient
import flask
import httpx
import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.orm import Session
from support import application, named, wsgi_client

import concordat
import concordat.asgi
import concordat.httpx
import concordat.sqlalchemy
import concordat.testing
import concordat.wsgi
from concordat._internal.caller.options import Options
from concordat._internal.caller.run import Attempts
from concordat._internal.runtime import Threads

INSERT, COUNT = text("INSERT INTO t VALUES (1)"), text("SELECT count(*) FROM t")


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    # This is SQLAlchemy's recipe for savepoints in SQLite.
    engine = create_engine(f"sqlite:///{tmp_path}/db", connect_args={"isolation_level": None})
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))

    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE t (n int)")
    with concordat.testing.enable():
        concordat.sqlalchemy.wrap(engine)
    yield engine
    engine.dispose()


def insert_and_count(session: Session) -> object:
    session.execute(INSERT)
    session.commit()
    return session.scalar(COUNT)


def test_a_missing_setting_does_not_turn_it_on() -> None:
    work = concordat.transaction(lambda: 7)
    with concordat.testing.enable():
        assert work() == 7
    with pytest.raises(concordat.ClusterError, match=named("client-not-configured")):
        work()


@pytest.mark.parametrize(("max_retries", "runs"), [(0, 1), (5, 2)])
def test_a_forced_retry_repeats_only_side_effects(engine: Engine, max_retries: int, runs: int) -> None:
    events = []

    @concordat.transaction(max_retries=max_retries)
    def work() -> None:
        with Session(engine) as session:
            events.append(insert_and_count(session))
        concordat.add_payload("stock", {"delta": -1})
        concordat.after_commit(lambda: events.append("committed"))

    with concordat.testing.enable(force_retry=True) as mode:
        work()
    assert events == [1] * runs + ["committed"]
    assert mode.payloads == [("stock", {"delta": -1})]
    with Session(engine) as session:
        assert session.scalar(COUNT) == 1


@concordat.testing.enable(force_retry=True)
def test_a_run_is_a_savepoint_in_the_transaction_of_the_test(engine: Engine) -> None:
    with engine.connect() as connection:
        connection.execute(INSERT)
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            assert concordat.Client().run(lambda: insert_and_count(session)).value == 2
            assert session.scalar(COUNT) == 2

        connection.rollback()
        assert connection.scalar(COUNT) == 0


@concordat.testing.enable()
def test_calls_need_no_service_and_routes_no_caller() -> None:
    echo = httpx.MockTransport(lambda request: httpx.Response(200, json=list(request.headers)))
    client = concordat.httpx.wrap(httpx.Client(transport=echo))
    assert "concordat-transaction" not in concordat.transaction(client.post)("http://other").json()
    assert wsgi_client(application(int), incoming="require").post("/").status_code == 200


def test_the_code_of_a_run_knows_its_id() -> None:
    with concordat.testing.enable():
        result = concordat.default_client().run(concordat.current_id)
    assert result.value == result.id
    assert concordat.current_id() is None


@pytest.mark.parametrize(
    ("isolation", "work", "remedy"),
    [
        ("SERIALIZABLE", lambda: concordat.add_payload("stock", {}), "weaker level"),
        ("SERIALIZABLE", concordat.independent, "one service"),
        ("REPEATABLE READ", concordat.transaction(isolation="SERIALIZABLE")(lambda: None), "outermost"),
    ],
)
def test_it_refuses_what_a_serializable_run_cannot_validate(
    isolation: Any, work: Callable[[], object], remedy: str
) -> None:
    @concordat.transaction(isolation=isolation)
    def ignore_the_error() -> None:
        with suppress(concordat.RollbackOnlyError):
            work()

    with concordat.testing.enable(), pytest.raises(concordat.RollbackOnlyError, match=f"serializable.*{remedy}"):
        ignore_the_error()


@concordat.testing.enable()
def test_a_serializable_run_commits_with_a_nested_function(engine: Engine) -> None:
    serializable = concordat.transaction(isolation="SERIALIZABLE")
    with Session(engine) as session:
        assert serializable(serializable(insert_and_count))(session) == 1
    with Session(engine) as session:
        assert session.scalar(COUNT) == 1


@concordat.testing.enable()
def test_a_chosen_id_commits_once() -> None:
    client = concordat.Client()
    with pytest.raises(concordat.ClusterError, match=named("not-found")):
        client.get("a")

    client.run(int, id="a")
    assert client.get("a") is concordat.Outcome.COMMIT
    with pytest.raises(concordat.AlreadyCommittedError):
        client.run(int, id="a")


@concordat.testing.enable(force_retry=True)
def test_a_run_survives_a_pause_in_a_debugger(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = [time.monotonic()]
    monkeypatch.setattr(time, "monotonic", lambda: sum(pauses))
    concordat.Client().run(lambda: pauses.append(600), max_retries=1)
    assert pauses[1:] == [600, 600]


def test_the_deadline_follows_a_frozen_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 1e9)
    assert Attempts(Threads(), Options()).deadline == 1e9 + 30


@pytest.mark.parametrize("framework", ["flask", "fastapi"])
@concordat.testing.enable()
def test_a_request_of_a_test_client_joins_the_run(engine: Engine, framework: str) -> None:
    def handle(status: int) -> Any:
        with engine.begin() as connection:
            connection.execute(INSERT if status in (200, 409) else COUNT)
            if status == 410:
                concordat.after_rollback(lambda: None)
            elif status == 422:
                concordat.after_commit(lambda: None)
                connection.rollback()
        return ("", status) if framework == "flask" else fastapi.Response(status_code=status)

    routes: Any = {"POST /*": {"incoming": "require"}}
    if framework == "flask":
        app: Any = flask.Flask(__name__)
        app.post("/<int:status>")(handle)
        app.wsgi_app = concordat.wsgi.Middleware(app.wsgi_app, routes=routes)
        client = app.test_client()
    else:
        app = fastapi.FastAPI()
        app.post("/{status}")(handle)
        app.add_middleware(concordat.asgi.Middleware, routes=routes)
        client = fastapi.testclient.TestClient(app)

    @concordat.transaction
    def post(*statuses: int, then_fail: bool = False) -> None:
        for status in statuses:
            assert client.post(f"/{status}").status_code == status
        if then_fail:
            raise KeyError

    for failure in (409, 410, 422):
        with pytest.raises(concordat.RollbackOnlyError, match=named("test-request-failed")):
            post(failure)
    with pytest.raises(KeyError):
        post(200, 409, then_fail=True)
    post(200, 404)
    assert concordat.transaction(client.put)("/200").status_code == 403
    assert "does not declare" in concordat.transaction(isolation="SERIALIZABLE")(client.post)("/200").text

    with engine.connect() as connection:
        assert connection.scalar(COUNT) == 1
