"""Tests that configuration errors are reported at startup, rather than in the first transaction."""

import asyncio
import contextlib
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import fastapi
import flask
import httpx
import pytest
import sqlalchemy
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.db import connections
from django.test import override_settings
from fastapi.middleware.cors import CORSMiddleware
from support import application, named, wsgi_client

import concordat.asgi
import concordat.sqlalchemy
import concordat.testing
import concordat.wsgi


@pytest.fixture
def no_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CONCORDAT_SIGNING_KEYS")


def start_fastapi(title: str = "FastAPI", **options: Any) -> str:
    app = fastapi.FastAPI(title=title)
    app.add_middleware(concordat.asgi.Middleware, **options)
    return start_asgi(app)


def start_asgi(app: Any) -> str:
    """Run lifespan startup. Return the failure message, or the type of the event if there is no message."""
    send = AsyncMock()
    receive = AsyncMock(side_effect=[{"type": "lifespan.startup"}, {"type": "lifespan.shutdown"}])

    with contextlib.suppress(Exception):  # as a server does
        asyncio.run(app({"type": "lifespan"}, receive, send))
    assert send.called, "a server would conclude that the application has no lifespan, and go on"
    message = send.call_args_list[0].args[0]
    return str(message.get("message", message["type"]))


def run_python(program: str) -> None:
    subprocess.check_call([sys.executable, "-c", program], cwd=Path(concordat.__file__).parents[1])


@pytest.mark.usefixtures("no_key")
def test_an_asgi_service_needs_a_key_if_a_route_takes_part() -> None:
    assert "CONCORDAT_SIGNING_KEYS" in start_fastapi(routes={"/orders": {"incoming": "require"}})
    assert start_fastapi(routes={"/auth": {"incoming": "ignore"}}) == "lifespan.startup.complete"
    with concordat.testing.enable():
        assert start_fastapi(incoming="accept") == "lifespan.startup.complete"


def test_an_invalid_option_stops_the_start_of_fastapi(monkeypatch: pytest.MonkeyPatch) -> None:
    """Starlette builds its middleware only when the server starts the lifespan protocol."""
    assert "'acept'" in start_fastapi(incoming="acept")
    assert "'rutes'" in start_fastapi(rutes={})
    assert "32" in start_fastapi(signing_keys=["short"])

    monkeypatch.delattr(fastapi.Response, "__call__")
    assert "needs Starlette" in start_fastapi()


def test_an_invalid_option_fails_every_request_without_a_lifespan() -> None:
    app = fastapi.FastAPI()
    app.add_middleware(concordat.asgi.Middleware, max_timeout=0)
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app))
    for _ in range(2):
        with pytest.raises(ValueError, match="max_timeout"):
            asyncio.run(client.get("http://service/health"))

    with pytest.raises(ValueError, match="max_timeout"):
        concordat.asgi.Middleware(app, max_timeout=0)


@pytest.mark.usefixtures("no_key")
def test_a_wsgi_application_loads_without_a_key_but_serves_nothing() -> None:
    client = wsgi_client(application(int))
    for _ in range(2):
        with pytest.raises(ValueError, match=named("no-signing-key")):
            client.get("/health")
    with concordat.testing.enable():
        assert client.get("/health").status_code == 200


def test_holds_need_a_name() -> None:
    assert "service_name" in start_fastapi(max_holds=2)
    assert start_fastapi("Orders", max_holds=2) == "lifespan.startup.complete"

    with pytest.raises(ValueError, match="service_name"):
        concordat.wsgi.Middleware(application(int), max_holds=2, threads=4)
    concordat.wsgi.Middleware(flask.Flask("orders").wsgi_app, max_holds=2, threads=4)


@concordat.testing.enable()
def test_holds_need_the_first_middleware() -> None:
    app = fastapi.FastAPI(title="Orders")
    app.add_middleware(concordat.asgi.Middleware, max_holds=2)
    app.add_middleware(CORSMiddleware)
    assert "after adding the others" in start_asgi(app)

    with override_settings(MIDDLEWARE=["test_django.Forgiving", "concordat.django.Middleware"]):
        WSGIHandler()
        with (
            override_settings(CONCORDAT_SERVICE={"max_holds": 2}),
            pytest.raises(ValueError, match="top of MIDDLEWARE"),
        ):
            WSGIHandler()


def sync_only(get_response: Any) -> Any:
    return get_response


@concordat.testing.enable()
def test_django_holds_without_threads_under_asgi() -> None:
    """Ahead of sync-only middleware, ours runs synchronously even under ASGI, so startup cannot assume WSGI."""
    middleware = ["concordat.django.Middleware", "test_start.sync_only"]
    with override_settings(MIDDLEWARE=middleware, CONCORDAT_SERVICE={"max_holds": 2}):
        ASGIHandler()


@pytest.mark.parametrize("options", [{"PARTICIPANT": "Not_Valid"}, {"STRIKT": True}])
@concordat.testing.enable()
def test_django_checks_the_options_of_an_unused_database(monkeypatch: pytest.MonkeyPatch, options: Any) -> None:
    monkeypatch.setitem(connections.settings, "other", {**connections.settings["default"], "CONCORDAT": options})
    with pytest.raises(ImproperlyConfigured, match=r"'other'.*(Not_Valid|STRIKT)"):
        WSGIHandler()


@concordat.testing.enable()
def test_django_rejects_strict_beside_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connections.settings, "other", {**connections.settings["default"], "STRICT": True})
    with pytest.raises(ImproperlyConfigured, match=r"'other'.*STRICT.*CONCORDAT dictionary"):
        WSGIHandler()


def test_a_caller_with_django_needs_the_installed_app() -> None:
    run_python("""
import concordat.testing, django.conf, pytest
concordat.testing.start()
concordat.transaction(int)()

django.conf.settings.configure()
with pytest.raises(concordat.Error, match="INSTALLED_APPS"):
    concordat.transaction(int)()

import concordat.django
concordat.transaction(int)()
""")


def test_django_serves_only_with_a_key_and_databases_that_can_take_part(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ImproperlyConfigured, match=r"'default' is not PostgreSQL.*\"OUTSIDE\": True"):
        WSGIHandler()

    monkeypatch.delenv("CONCORDAT_SIGNING_KEYS")
    with pytest.raises(ValueError, match=named("no-signing-key")):
        WSGIHandler()
    with concordat.testing.enable():
        WSGIHandler()


@pytest.mark.usefixtures("no_key")
def test_djangos_commands_need_no_key() -> None:
    run_python("""
import django.conf, django.core.management
django.conf.settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["concordat.django", "django.contrib.contenttypes"],
    MIDDLEWARE=["concordat.django.Middleware"],
    CONCORDAT_SERVICE={"incoming": "accept"},
)
django.core.management.execute_from_command_line(["manage.py", "migrate", "--verbosity=0"])
""")


def test_an_unsupported_engine_can_be_wrapped_only_in_test_mode() -> None:
    with pytest.raises(ValueError, match=r"sqlite\+pysqlite cannot take part.*concordat\.testing"):
        concordat.sqlalchemy.wrap(sqlalchemy.create_engine("sqlite://"))

    run_python("""
import concordat.sqlalchemy, concordat.testing, sqlalchemy
concordat.testing.start()
engine = concordat.sqlalchemy.wrap(sqlalchemy.create_engine("sqlite://"))
concordat.transaction(lambda: engine.connect().exec_driver_sql("SELECT 1"))()
""")
