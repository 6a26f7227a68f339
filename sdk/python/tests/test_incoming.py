"""Tests of how the middleware interacts with web frameworks, and preserves their behavior."""

import asyncio
import contextvars
import importlib
import warnings
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock

import fastapi
import flask
import httpx
import pytest
import sqlalchemy
from django.core.exceptions import ImproperlyConfigured
from fastapi.middleware.gzip import GZipMiddleware
from sqlalchemy.orm import Session
from starlette.background import BackgroundTask
from support import application, handle, named, receipts, signed, with_routes, wsgi_client

import concordat
import concordat.asgi
import concordat.django
import concordat.httpx
import concordat.sqlalchemy
import concordat.testing
import concordat.wsgi
from concordat._internal.adapters.wsgi import _watch_flask
from concordat._internal.request.request import has_wrapped


def get_asgi(app: Any, headers: dict[str, str], path: str = "/", root_path: str = "", **options: Any) -> httpx.Response:
    transport = httpx.ASGITransport(concordat.asgi.Middleware(app, **with_routes(options)), root_path=root_path)
    return asyncio.run(httpx.AsyncClient(transport=transport).get(f"http://service{path}", headers=headers))


def takes_work() -> bool:
    try:
        return concordat.transaction(lambda: True)()
    except concordat.NoTransactionError:
        return False


@pytest.mark.parametrize(
    ("kind", "size", "held"), [("text/plain", 1, True), ("text/event-stream", 1, False), ("text/plain", 1 << 21, False)]
)
def test_a_response_is_held_unless_it_is_a_stream(kind: str, size: int, held: bool) -> None:
    headers, seen = [("content-type", kind), ("concordat-receipts", "of a proxied call")], []

    def wsgi(environ: dict[str, Any], start: Callable[..., Any]) -> Iterator[bytes]:
        start("200 OK", headers)
        yield b"a" * size
        seen.append(takes_work())
        yield b"b" * size

    async def asgi(scope: Any, receive: Any, send: Any) -> None:
        encoded = [(name.encode(), value.encode()) for name, value in headers]
        await send({"type": "http.response.start", "status": 200, "headers": encoded})
        await send({"type": "http.response.body", "body": b"a" * size, "more_body": True})
        seen.append(takes_work())
        await send({"type": "http.response.body", "body": b"b" * size})

    for response in wsgi_client(wsgi).get("/", headers=signed()), get_asgi(asgi, signed()):
        assert receipts(response) == "none"
        assert response.content == b"a" * size + b"b" * size
    assert seen == [held, held]


def test_compression_does_not_end_a_request_before_its_dependencies() -> None:
    app, seen = fastapi.FastAPI(), []
    app.middleware("http")(lambda request, call_next: call_next(request))
    app.add_middleware(GZipMiddleware)

    def session() -> Iterator[None]:
        yield
        seen.append(takes_work())

    app.get("/", dependencies=[fastapi.Depends(session)])(lambda: "done")
    assert get_asgi(app, signed()).headers["Content-Encoding"] == "gzip"
    assert seen == [True]


def test_an_ordinary_request_ignores_the_context_of_an_earlier_one() -> None:
    app, seen, inherited = fastapi.FastAPI(), [], []
    app.get("/")(concordat.in_transaction)
    handle(lambda: inherited.append(contextvars.copy_context()))

    seen.append(inherited[0].run(get_asgi, app, {}).json())
    inherited[0].run(wsgi_client(application(lambda: seen.append(concordat.in_transaction()))).get, "/")
    assert seen == [False, False]


def test_the_stream_of_an_ordinary_request_may_use_a_strict_engine() -> None:
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with concordat.testing.enable():
        concordat.sqlalchemy.wrap(engine, strict=True)

    def app(environ: dict[str, Any], start: Callable[..., Any]) -> Iterator[bytes]:
        start("200 OK", [])
        with engine.connect():
            yield b"done"

    assert wsgi_client(app).get("/").text == "done"


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        (KeyError(), "failed rollback-only"),
        (OSError(), "failed rollback-only"),
        (fastapi.HTTPException(303), "none"),
        (fastapi.HTTPException(404), "none"),
    ],
)
def test_fastapi_cannot_turn_an_exception_into_a_success(error: Exception, reported: str) -> None:
    app = fastapi.FastAPI()
    app.add_exception_handler(KeyError, lambda request, error: fastapi.Response())

    @app.middleware("http")
    async def forgive(request: fastapi.Request, call_next: Any) -> Any:
        try:
            return await call_next(request)
        except OSError:
            return fastapi.Response()

    @app.get("/")
    def fail() -> None:
        if reported != "none":
            concordat.after_commit(int)
        raise error

    response = get_asgi(app, signed())
    assert receipts(response) == reported
    assert ("it raised" in response.text) == (reported != "none")
    assert get_asgi(app, {}).status_code == getattr(error, "status_code", 200)


def test_flask_cannot_turn_an_exception_into_a_success() -> None:
    app = flask.Flask(__name__)
    app.register_error_handler(ValueError, lambda error: "sorry")
    app.add_url_rule("/fail", "fail", lambda: str(concordat.after_commit(int) or int("no number")))
    app.add_url_rule("/redirect", "redirect", lambda: flask.abort(flask.redirect("/")))

    client = wsgi_client(app)
    assert "it raised ValueError" in client.get("/fail", headers=signed()).text
    assert receipts(client.get("/redirect", headers=signed())) == "none"
    assert client.get("/fail").text == "sorry"


def test_a_grpc_status_is_a_failure() -> None:
    def app(environ: dict[str, Any], start: Callable[..., Any]) -> list[bytes]:
        concordat.after_commit(print)
        start("200 OK", [("grpc-status", environ["QUERY_STRING"])])
        return []

    # A callback without a database fails only a successful request, which reveals how the status was interpreted.
    assert receipts(wsgi_client(app).get("/?0", headers=signed())) == "failed rollback-only"
    assert receipts(wsgi_client(app).get("/?5", headers=signed())) == "none"


@pytest.mark.parametrize(
    ("method", "path", "header"),
    [
        ("GET", "/other", "refused"),
        ("POST", "/api/", "none"),
        ("GET", "/api/auth%0A", ""),
        ("GET", "/api/a/b", "none"),
        ("GET", "/api//auth/", ""),
        ("HEAD", "/api/auth", ""),
        ("PUT", "/api/auth", "none"),
        ("GET", "/api/%2e%2e/other", "refused"),
        ("GET", "/api/%2e/auth", "refused"),
        ("GET", "/api/a%2F..", "refused"),
        ("GET", "/api/.../..a", "none"),
    ],
)
def test_the_first_matching_route_applies(method: str, path: str, header: str) -> None:
    has_wrapped.set()
    routes = {"GET /api/auth": {"incoming": "ignore"}, "/api/*": {"incoming": "accept"}}
    response = wsgi_client(application(int), routes=routes).request(method, path, headers=signed(method))
    assert response.headers.get("Concordat-Receipts", "").partition(";")[0] == header


def test_routes_do_not_include_the_root_path() -> None:
    routes = {"/book": {"incoming": "accept"}}
    assert receipts(get_asgi(fastapi.FastAPI(), signed(), "/shop/book", "/shop", routes=routes)) == "none"


@pytest.mark.parametrize(
    "options",
    [
        {"incoming": "deny"},
        {"isolation": "1; DROP"},
        {"max_holds": 2, "threads": 1},
        {"max_holds": 2, "service_name": "orders"},
        {"routes": {"book": {"incoming": "accept"}}},
        {"routes": {"/orders/{id}": {"incoming": "accept"}}},
        {"routes": {"/orders": {}}},
        {"routes": {"/": {"refuse": True}}},
    ],
)
def test_a_mistyped_option_is_an_error(options: Any) -> None:
    with pytest.raises((TypeError, ValueError)):
        concordat.wsgi.Middleware(application(int), **options)


def test_a_second_middleware_cannot_lose_its_receipts() -> None:
    inner = concordat.wsgi.Middleware(application(lambda: pytest.fail("the handler runs")), incoming="accept")
    response = wsgi_client(inner).get("/", headers=signed())
    assert receipts(response) == "failed rollback-only"
    assert "installed twice" in response.text

    response = get_asgi(concordat.asgi.Middleware(fastapi.FastAPI(), incoming="accept"), signed())
    assert "installed twice" in response.text


@pytest.mark.parametrize("incoming", ["accept", "require", "ignore"])
def test_a_mounted_application_cannot_commit_alone(incoming: Any) -> None:
    inner = concordat.wsgi.Middleware(application(lambda: pytest.fail("the handler runs")), incoming=incoming)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Starlette prefers a2wsgi, which also builds a new environ
        bridge = importlib.import_module("starlette.middleware.wsgi").WSGIMiddleware(inner)
    app = fastapi.FastAPI()
    app.mount("/old", bridge)

    for response in get_asgi(app, signed(), "/old/"), wsgi_client(inner).get("/", headers=signed()):
        assert receipts(response) == "failed rollback-only"
        assert "installed twice" in response.text


@pytest.mark.parametrize(
    "wrap",
    [
        lambda: concordat.httpx.wrap(httpx.Client()),
        lambda: concordat.sqlalchemy.wrap(sqlalchemy.create_engine("postgresql+psycopg://")),
    ],
)
def test_a_service_that_has_wrapped_nothing_fails_a_post(wrap: Callable[[], object]) -> None:
    client = wsgi_client(application(int))
    has_wrapped.clear()
    assert receipts(client.post("/", headers=signed("POST"))) == "failed rollback-only"

    wrap()
    assert receipts(client.post("/", headers=signed("POST"))) == "none"


def test_a_warning_is_logged_once_for_each_pattern_of_the_router(caplog: pytest.LogCaptureFixture) -> None:
    has_wrapped.set()
    wsgi, asgi = flask.Flask("orders"), fastapi.FastAPI()
    for name in "orders", "quotes":
        wsgi.add_url_rule(f"/{name}/<id>", name, lambda id: "", methods=["POST"])
        asgi.post(f"/{name}/{{id}}")(lambda id: "")

    transport = httpx.ASGITransport(concordat.asgi.Middleware(asgi, incoming="accept"))
    clients = wsgi_client(wsgi), httpx.AsyncClient(transport=transport, base_url="http://service")
    for path, count in ("/orders/1", 2), ("/orders/2", 0), ("/quotes/1", 2):
        clients[0].post(path, headers=signed("POST"))
        asyncio.run(clients[1].post(path, headers=signed("POST")))
        assert caplog.text.count(f"{path!r} succeeded") == count


@concordat.testing.enable()
def test_a_background_task_survives_the_rollback_of_a_dependency() -> None:
    events = []
    concordat.asgi.Middleware(fastapi.FastAPI())
    response = fastapi.Response(background=BackgroundTask(lambda: events.append("task")))

    @concordat.transaction
    async def respond() -> None:
        with Session().begin() as dependency:
            await response({"type": "http"}, AsyncMock(), AsyncMock())
            dependency.rollback()
        events.append("returned")

    asyncio.run(respond())
    assert events == ["returned", "task"]


def test_a_missing_part_of_a_framework_is_an_error_at_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(fastapi.Response, "__call__")
    with pytest.raises(RuntimeError, match=named("unsupported-framework")):
        concordat.asgi.Middleware(fastapi.FastAPI())

    monkeypatch.delattr(flask.Flask, "handle_user_exception")
    _watch_flask.cache_clear()
    with pytest.raises(AttributeError, match="handle_user_exception"):
        concordat.wsgi.Middleware(application(int))

    monkeypatch.setattr("rest_framework.VERSION", "4.0.0")
    with concordat.testing.enable(), pytest.raises(ImproperlyConfigured, match="needs Django REST framework 3"):
        concordat.django.Middleware(print)


@pytest.mark.parametrize("fails_run", [False, True])
def test_an_exception_whose_response_is_replaced_is_logged(fails_run: bool, caplog: pytest.LogCaptureFixture) -> None:
    app = fastapi.FastAPI()
    app.add_middleware(concordat.asgi.Middleware, incoming="accept")
    app.add_exception_handler(Exception, lambda request, error: fastapi.Response(status_code=503))

    @app.get("/")
    def fail() -> None:
        if fails_run:
            concordat.set_rollback_only()
        raise KeyError("seat")

    client = httpx.AsyncClient(transport=httpx.ASGITransport(app, raise_app_exceptions=False))
    assert asyncio.run(client.get("http://service/", headers=signed())).status_code == 500

    [line] = [record.getMessage() for record in caplog.records if record.name == "concordat"]
    assert line.startswith("transaction id")
    assert line.endswith("[set-rollback-only]" if fails_run else "[handler-failed]")
    assert "KeyError" in caplog.text
