"""What depends only on the configuration fails when the application starts, and not in its first transaction."""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import fastapi
import flask
import pytest
import sqlalchemy
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.wsgi import WSGIHandler
from support import application, wsgi_client

import concordat.asgi
import concordat.sqlalchemy
import concordat.testing
import concordat.wsgi


@pytest.fixture
def no_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CONCORDAT_SIGNING_KEYS")


def start_fastapi(title: str = "FastAPI", **options: Any) -> str:
    """Return the message with which the startup fails, or else its event."""
    app, send = fastapi.FastAPI(title=title), AsyncMock()
    app.add_middleware(concordat.asgi.Middleware, **options)
    receive = AsyncMock(side_effect=[{"type": "lifespan.startup"}, {"type": "lifespan.shutdown"}])

    try:
        asyncio.run(app({"type": "lifespan"}, receive, send))
    except ValueError:
        assert send.call_args.args[0]["type"] == "lifespan.startup.failed"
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


@pytest.mark.usefixtures("no_key")
def test_a_wsgi_application_loads_without_a_key_but_serves_nothing() -> None:
    client = wsgi_client(application(int))
    for _ in range(2):
        with pytest.raises(ValueError, match="CONCORDAT_SIGNING_KEYS"):
            client.get("/health")
    with concordat.testing.enable():
        assert client.get("/health").status_code == 200


def test_holds_need_a_name() -> None:
    assert "service_name" in start_fastapi(max_holds=2)
    assert start_fastapi("Orders", max_holds=2) == "lifespan.startup.complete"

    with pytest.raises(ValueError, match="service_name"):
        concordat.wsgi.Middleware(application(int), max_holds=2, threads=4)
    concordat.wsgi.Middleware(flask.Flask("orders").wsgi_app, max_holds=2, threads=4)


def test_django_serves_only_with_a_key_and_databases_that_can_take_part(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ImproperlyConfigured, match=r"'default' is not PostgreSQL.*\"LOCAL\": True"):
        WSGIHandler()

    monkeypatch.delenv("CONCORDAT_SIGNING_KEYS")
    with pytest.raises(ValueError, match="CONCORDAT_SIGNING_KEYS"):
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
