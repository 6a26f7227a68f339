"""Holding, as far as it depends on Python's servers and HTTP clients. The suite for libraries has the protocol."""

import asyncio
import io
import itertools
import os
import socket
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import aiohttp
import django.test
import fastapi
import httpx
import pytest
import requests
from aiohttp_client import calls, join_transaction
from fastapi.middleware.cors import CORSMiddleware
from support import answer, application, receipts, signed, started, wsgi_client

import concordat.asgi
import concordat.httpx
import concordat.requests
import concordat.wsgi
from concordat._internal.hold.relay import _private_directory
from concordat.adapters import Arrival, IncomingRequest, OutgoingCall, Reply, Service

TICKET = "Holder7890123456.Step567890123456"
RECEIPT = "shop=id:Run45678:qualifier"


def arrival(threads: int | None = 8, **header: Any) -> Arrival:
    return Arrival({name.lower(): value for name, value in signed(**header).items()}, threads=threads)


class Stock(BaseHTTPRequestHandler):
    """A service that is busy at first, and then holds. It records method, credentials and body of each request."""

    server: Any

    def do_POST(self) -> None:
        self.reply(*((200, f"none;hold=stock@{TICKET}") if self.server.seen else (429, "busy")))

    def do_OPTIONS(self) -> None:
        self.reply(200, f"1 {RECEIPT};hold=stock@done")

    def reply(self, status: int, value: str) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.seen.append((self.command, self.headers["Authorization"], body))
        self.send_response_only(status)
        self.send_header(*answer(self.command, self.headers["Concordat-Transaction"], value).popitem())
        self.end_headers()


@pytest.fixture
def stock() -> Iterator[Any]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Stock) as server:
        vars(server).update(seen=[], url=f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.fixture(params=[False, True], ids=["all replicas alive", "a dead replica"])
def balancer(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a dead replica, every other connection is refused."""
    connect, is_dead = socket.socket.connect, itertools.cycle([False, request.param])
    monkeypatch.setattr(
        socket.socket, "connect", lambda self, address: connect(self, ("127.0.0.1", 2) if next(is_dead) else address)
    )


@pytest.mark.usefixtures("balancer")
@pytest.mark.parametrize("client", ["requests", "httpx", "httpx on a loop that ends", "aiohttp"])
def test_a_client_repeats_a_streamed_body_and_ends_the_hold_after_it_is_closed(client: str, stock: Any) -> None:
    headers, body = {"Authorization": "secret"}, io.BytesIO(b"order")

    async def call_async() -> None:
        async with concordat.httpx.wrap(httpx.AsyncClient(trust_env=False)) as http:
            await http.post(stock.url, content=body.read(), headers=headers)

    def call() -> None:
        if client == "requests":
            with concordat.requests.wrap(requests.Session()) as session:
                session.trust_env = False
                session.post(stock.url, data=body, headers=headers)
        elif client == "httpx":
            with concordat.httpx.wrap(httpx.Client(trust_env=False)) as http:
                http.post(stock.url, content=body, headers=headers)
        else:
            asyncio.run(call_async())

    async def serve() -> object:
        service = Service(incoming="accept", service_name="orders")
        incoming = await service.abegin("GET", "/", arrival(tickets={}))
        assert isinstance(incoming, IncomingRequest)

        async with aiohttp.ClientSession(middlewares=[join_transaction], trace_configs=[calls]) as session:
            with incoming.context():
                if client == "aiohttp":  # its session must stay open
                    (await session.post(stock.url, data=body, headers=headers)).release()
                else:
                    await asyncio.to_thread(call)
            assert await incoming.aend(200) is None

            tickets = dict(each.split("@") for each in incoming.receipts.split(";")[1].removeprefix("hold=").split("+"))
            return await service.abegin("OPTIONS", "/", arrival(tickets=tickets, end="prepare"))

    reply = asyncio.run(serve())
    assert isinstance(reply, Reply)
    assert dict(reply.headers)["Concordat-Receipts"].startswith(f"1 {RECEIPT};hold=orders@done+stock@done;")
    assert stock.seen == [("POST", "secret", b"order"), ("POST", "secret", b"order"), ("OPTIONS", "secret", b"")]


def test_an_exception_that_reaches_the_server_drops_the_holds_of_its_request() -> None:
    sent = []

    def stock(request: httpx.Request) -> httpx.Response:
        sent.append(request.headers["Concordat-Transaction"])
        return httpx.Response(200, headers=answer(request.method, sent[-1], f"none;hold=stock@{TICKET};read-only"))

    def handler() -> None:
        concordat.httpx.wrap(httpx.Client(transport=httpx.MockTransport(stock))).get("http://stock")
        raise EOFError

    def threaded_server(environ: dict[str, Any], start: Any) -> Any:
        middleware = concordat.wsgi.Middleware(
            application(handler), incoming="accept", service_name="orders", threads=8
        )
        return middleware(environ | {"wsgi.multithread": True}, start)

    with pytest.raises(EOFError):
        httpx.Client(transport=httpx.WSGITransport(threaded_server)).get("http://orders", headers=signed(tickets={}))
    assert ";end=drop" in sent[-1]


@pytest.mark.parametrize(("parameter", "fails"), [("", True), (";read-only", False)])
def test_a_write_cannot_commit_if_its_call_fails_in_the_body(parameter: str, fails: bool) -> None:
    def body() -> Iterator[bytes]:
        yield b"{"
        raise httpx.ReadTimeout("the rest is missing")

    def service(request: httpx.Request) -> httpx.Response:
        headers = answer(
            request.method, request.headers["Concordat-Transaction"], f"none;hold=stock@{TICKET}{parameter}"
        )
        return httpx.Response(200, headers=headers, content=body())

    orders = Service(incoming="accept", service_name="orders")
    incoming = orders.begin("GET", "/", arrival(tickets={}))
    assert isinstance(incoming, IncomingRequest)
    with incoming.context(), pytest.raises(httpx.ReadTimeout):
        concordat.httpx.wrap(httpx.Client(transport=httpx.MockTransport(service))).post("http://stock")

    incoming.end(200)
    asyncio.run(orders.astop())
    assert incoming.receipts.startswith("failed rollback-only") == fails


def test_an_adapter_that_cannot_repeat_a_request_cannot_hold() -> None:
    incoming = Service(incoming="accept", service_name="orders").begin("GET", "/", arrival(tickets={}))
    assert isinstance(incoming, IncomingRequest)
    with incoming.context(), pytest.raises(concordat.RollbackOnlyError, match="cannot hold"), OutgoingCall() as call:
        call.send("GET", "http://other", {}, lambda transmission: pytest.fail("it is sent"), repeatable=False)
    incoming.end(None)


@pytest.mark.parametrize(
    ("options", "threads", "advice"),
    [({}, 8, "service_name"), ({"service_name": "s"}, None, "option threads"), ({"service_name": "s"}, 1, "--threads")],
)
def test_a_service_that_cannot_hold_names_the_setting(options: Any, threads: int | None, advice: str) -> None:
    reply = Service(incoming="accept", **options).begin("GET", "/", arrival(threads, tickets={}))
    assert isinstance(reply, Reply)
    assert "cannot hold" in reply.body.decode()
    assert advice in reply.body.decode()


def test_an_unknown_server_holds_with_the_option_threads() -> None:
    client = wsgi_client(application(int), service_name="orders", threads=4)
    assert receipts(client.get("/", headers=signed(tickets={}))) == "none"


def test_a_middleware_that_is_not_the_first_cannot_hold() -> None:
    app = fastapi.FastAPI(title="Order service")
    app.add_middleware(concordat.asgi.Middleware, incoming="accept")
    app.add_middleware(CORSMiddleware)
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app))
    assert "after adding the others" in asyncio.run(client.get("http://service", headers=signed(tickets={}))).text

    middleware = ["django.middleware.common.CommonMiddleware", "concordat.django.Middleware"]
    with django.test.override_settings(MIDDLEWARE=middleware):
        response = asyncio.run(started(django.test.AsyncClient()).get("/", headers=signed(tickets={})))
    assert b"top of MIDDLEWARE" in response.content


def test_a_request_that_unknown_code_surrounds_is_not_passed_to_another_worker() -> None:
    """That code may have put a tenant into a variable of this process."""
    environ, app = {"wsgi.multiprocess": True}, application(int)
    with ThreadPoolExecutor() as server:
        assert server.submit(Arrival.from_wsgi, environ, app).result()._worker
        assert not server.submit(lambda: Arrival.from_wsgi(environ, app)).result()._worker


def test_workers_use_no_directory_that_others_can_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    os.chmod(_private_directory(), 0o770)
    with pytest.raises(PermissionError, match="open to other users"):
        _private_directory()
