"""The survey of an application's test requests. This module is also Django's URLconf."""

import contextlib
import inspect
import json
import operator
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import django.test
import fastapi
import fastapi.testclient
import flask
import pytest
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path
from sqlalchemy import Engine, create_engine, select, text
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

import concordat
import concordat.asgi
import concordat.sqlalchemy
import concordat.testing
import concordat.wsgi

INSERT = "INSERT INTO surveyed VALUES (1)"


@pytest.fixture
def survey(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (file := tmp_path / "records").touch()
    monkeypatch.setenv("CONCORDAT_SURVEY", str(file))
    with concordat.testing.enable():
        yield file


@pytest.fixture
def engine(tmp_path: Path, survey: Path) -> Engine:
    engine = create_engine(f"sqlite:///{tmp_path}/db", connect_args={"check_same_thread": False}, poolclass=NullPool)
    with engine.begin() as setup:
        setup.execute(text("CREATE TABLE surveyed (n int)"))
    return concordat.sqlalchemy.wrap(engine)


def count(engine: Engine) -> object:
    with engine.connect() as reader:
        return reader.scalar(text("SELECT count(*) FROM surveyed"))


def line_of(function: Callable[..., object], code: str) -> str:
    lines, first = inspect.getsourcelines(function)
    return f"{__file__}:{first + next(i for i, line in enumerate(lines) if code in line)}"


def records(survey: Path, event: str, *fields: str) -> list[Any]:
    found = [json.loads(line) for line in survey.read_text().splitlines()]
    return [operator.itemgetter(*fields)(record) for record in found if record["event"] == event]


def client_of(framework: str, handler: Callable[[int], object], **options: Any) -> Any:
    """Serve POST /orders/N, which calls the handler and responds with the status N."""

    def handle(status: int) -> Any:
        handler(status)
        return ("", status) if framework == "flask" else fastapi.Response(status_code=status)

    if framework == "flask":
        app: Any = flask.Flask(__name__)
        app.post("/orders/<int:status>")(handle)
        app.wsgi_app = concordat.wsgi.Middleware(app.wsgi_app, **options)
        return app.test_client()
    app = fastapi.FastAPI()
    app.post("/orders/{status}")(handle)
    app.add_middleware(concordat.asgi.Middleware, **options)
    return fastapi.testclient.TestClient(app, raise_server_exceptions=False)


FRAMEWORKS = pytest.mark.parametrize(
    ("framework", "route"), [("flask", "POST /orders/<int:status>"), ("fastapi", "POST /orders/{status} (handle)")]
)


@FRAMEWORKS
def test_it_lists_the_writes_that_an_error_discards(survey: Path, engine: Engine, framework: str, route: str) -> None:
    def write(status: int) -> None:
        with engine.begin() as local:
            local.execute(text(INSERT))
        if status == 500:
            raise KeyError

    client = client_of(framework, write)
    for status in (201, 402, 409, 500):
        assert client.post(f"/orders/{status}").status_code == status

    assert records(survey, "discard", "site") == [line_of(write, "INSERT")] * 3
    assert records(survey, "end", "route", "status") == [(route, status) for status in (201, 402, 409, 500)]
    assert count(engine) == 1


@FRAMEWORKS
def test_it_lists_a_refusal_that_the_handler_hides(survey: Path, engine: Engine, framework: str, route: str) -> None:
    def write_elsewhere() -> None:
        with contextlib.suppress(concordat.Error), engine.begin() as local:
            local.execute(text(INSERT))

    def hand_over(status: int) -> None:
        thread = threading.Thread(target=write_elsewhere)
        thread.start()
        thread.join()

    client = client_of(framework, hand_over)
    assert [client.post(f"/orders/{status}").status_code for status in (200, 400)] == [500, 400]
    message, site = records(survey, "refusal", "message", "site")[0]
    assert "copy_context" in message
    assert site == line_of(write_elsewhere, "local.execute")
    assert records(survey, "end", "route", "message") == [(route, message), (route, "")]


def test_it_lists_what_only_a_service_refuses(survey: Path) -> None:
    client = client_of("flask", lambda status: concordat.after_commit(int))
    assert "did not use a database" in client.post("/orders/200").text
    assert "did not use a database" in records(survey, "end", "message")[0]


def test_harmless_requests_are_no_findings(survey: Path, engine: Engine) -> None:
    after: list[object] = []

    @concordat.transaction
    def handle(status: int) -> None:
        with engine.connect() as local:
            local.execute(text("UPDATE surveyed SET n = 2 WHERE n = 7"))
            local.commit()
            local.execute(text(INSERT))
            (local.commit if status == 200 else local.rollback)()
        concordat.after_commit(lambda: after.append((status, count(engine))))
        if status == 404:
            flask.abort(404)

    client = client_of("flask", handle)
    assert [client.post(f"/orders/{status}").status_code for status in (200, 400, 404)] == [200, 400, 404]
    assert after == [(200, 1)]
    assert records(survey, "end", "database", "message") == [(True, "")] * 3
    assert records(survey, "discard", "site") == []
    assert all(
        text.startswith("a nested transaction function failed") for text in records(survey, "refusal", "message")
    )


@pytest.mark.parametrize(("options", "rows"), [({"discard_declined_writes": True}, 0), ({"incoming": "ignore"}, 1)])
def test_route_options_apply(survey: Path, engine: Engine, options: dict[str, Any], rows: int) -> None:
    def write(status: int) -> None:
        with engine.begin() as local:
            local.execute(text(INSERT))

    client_of("flask", write, **options).post("/orders/402")
    assert (records(survey, "discard", "site"), count(engine)) == ([], rows)


@pytest.mark.parametrize("test_writes", [False, True])
def test_a_session_of_the_test_is_ended_unless_it_wrote(survey: Path, engine: Engine, test_writes: bool) -> None:
    with Session(engine) as session:
        session.execute(text(INSERT) if test_writes else select(1))
        response = client_of("flask", lambda status: session.scalar(select(1))).post("/orders/200")
    assert response.status_code == (500 if test_writes else 200)
    assert bool(records(survey, "refusal", "message")) == test_writes
    assert count(engine) == 0


def decline(request: HttpRequest, id: int) -> HttpResponse:
    connection.cursor().execute(f"{INSERT} RETURNING n").fetchall()
    return HttpResponse(status=402)


def durably(request: HttpRequest) -> HttpResponse:
    with transaction.atomic(durable=True):
        connection.cursor().execute(INSERT)
    return HttpResponse()


urlpatterns = [path("decline/<int:id>", decline), path("durably", durably)]


def test_django(survey: Path) -> None:
    client = django.test.Client(raise_request_exception=False)
    connection.cursor().execute("CREATE TABLE surveyed (n int)")
    with django.test.override_settings(ROOT_URLCONF=__name__):
        assert [client.post(url).status_code for url in ("/decline/1", "/decline/2", "/durably")] == [402, 402, 500]

    assert records(survey, "end", "route") == ["POST /decline/<int:id>"] * 2 + ["POST /durably"]
    assert records(survey, "discard", "site") == [line_of(decline, "RETURNING")] * 2
    assert records(survey, "refusal", "site")[0] == line_of(durably, "INSERT")
    assert connection.cursor().execute("SELECT count(*) FROM surveyed").fetchone() == (0,)


def test_it_needs_test_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONCORDAT_SURVEY", str(tmp_path / "records"))
    seen: list[bool] = []
    client_of("flask", lambda status: seen.append(concordat.in_transaction())).post("/orders/200")
    assert (seen, list(tmp_path.iterdir())) == ([False], [])


def test_each_shape_is_recorded_once_inside_and_once_outside_requests(survey: Path, engine: Engine) -> None:
    def follow(position: int) -> None:
        with engine.connect() as reader:
            reader.execute(text(f"SELECT n FROM surveyed WHERE n > {position}"))

    client = client_of("flask", follow)
    for position in 200, 201:
        follow(position)
        client.post(f"/orders/{position}")

    found = records(survey, "statement", "request", "sql", "site")
    expected = "SELECT n FROM surveyed WHERE n > 200", line_of(follow, "execute")
    assert [(bool(request), sql, site) for request, sql, site in found] == [(False, *expected), (True, *expected)]
