"""Helpers for sending signed requests to an in-process service."""

import time
from collections.abc import Callable, Iterable
from typing import Any

import httpx

import concordat.testing
import concordat.wsgi
from concordat._internal.wire.signing import TransactionHeader, Waits, verify_request

KEY = "a-key-for-tests-0123456789abcdefgh"


def signed(method: str = "GET", **parameters: Any) -> dict[str, str]:
    now = int(time.time() * 1000)
    header = TransactionHeader("id", "Run45678", 60_000, 1000, now + 60_000, Waits.LONG, now, **parameters)
    return {"Concordat-Transaction": header.sign(KEY, "OPTIONS" if header.end else method)[0]}


def answer(method: str, request_header: str, value: str) -> dict[str, str]:
    """Return signed response headers that carry ``value``, as a service would send them."""
    _, signature = verify_request(method, request_header, [KEY], int(time.time() * 1000))
    return {"Concordat-Receipts": signature.sign_response(value)}


def named(error_name: str) -> str:
    """Return a pattern for ``pytest.raises`` that matches the errors with this name."""
    return rf"(?m) \[{error_name}]$"


def receipts(response: Any) -> str:
    return str(response.headers["Concordat-Receipts"].partition(";")[0])


def with_routes(options: dict[str, Any]) -> Any:
    """Accept transactions on all routes, unless the options list specific routes."""
    return options if "routes" in options else {"incoming": "accept", **options}


def wsgi_client(app: Any, **options: Any) -> httpx.Client:
    transport = httpx.WSGITransport(concordat.wsgi.Middleware(app, **with_routes(options)))
    return httpx.Client(transport=transport, base_url="http://service")


@concordat.testing.enable()
def started(django_client: Any) -> Any:
    """Load Django's middleware in test mode, so that it accepts SQLite. Later requests run outside test mode."""
    django_client.handler.load_middleware(is_async=type(django_client).__name__ == "AsyncClient")
    return django_client


def application(handler: Callable[[], object]) -> Any:
    def app(environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        handler()
        start("200 OK", [])
        return [b"done"]

    return app


def handle(handler: Callable[[], object]) -> httpx.Response:
    return wsgi_client(application(handler)).get("/", headers=signed())
