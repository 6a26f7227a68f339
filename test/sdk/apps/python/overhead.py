"""Measures what the library costs a service that runs one query, in requests without a transaction header.

Each service runs in three modes: without the library, with it, and with a control middleware that only sets a context
variable. The program fails if the library loses LIMIT or more of the control's throughput.

Usage: overhead.py POSTGRES_URL. The database needs the table accounts, and no agent.
"""

import http.client
import itertools
import logging
import multiprocessing
import os
import platform
import secrets
import socket
import statistics
import sys
import time
from contextvars import ContextVar
from urllib.parse import urlsplit

import uvicorn
import waitress
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path
from fastapi import FastAPI
from flask import Flask
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

# Two processes with the same code differ by a few percent, so several groups are forked from this one.
GROUPS, WARM_UP, ROUNDS, REQUESTS = 7, 6, 30, 25
LIMIT = 0.10  # medians of up to 0.08 were measured
MODES = ["without", "control", "library"]
# None of these routes matches the measured request, so the library tries them all.
ROUTES = {f"/resource{n}/*": {"incoming": "require"} for n in range(10)}
QUERY = "SELECT count(*) FROM accounts WHERE id = 1"

context = ContextVar("control")


def control(app):
    """The control's middleware for WSGI and for Django."""

    def call(*request):
        token = context.set("outside")
        try:
            return app(*request)
        finally:
            context.reset(token)

    return call


def asgi_control(app):
    async def call(*request):
        token = context.set("outside")
        try:
            await app(*request)
        finally:
            context.reset(token)

    return call


def serve_fastapi(url, mode, listener):
    app, engine = FastAPI(), create_async_engine(url.replace("postgresql", "postgresql+asyncpg", 1))
    if mode == "control":
        app.add_middleware(asgi_control)
    if mode == "library":
        import concordat.asgi
        import concordat.sqlalchemy

        concordat.sqlalchemy.wrap(engine)
        app.add_middleware(concordat.asgi.Middleware, routes=ROUTES)

    @app.get("/")
    async def query():
        async with AsyncSession(engine) as session:
            await session.scalar(text(QUERY))
        return "done"

    uvicorn.Server(uvicorn.Config(app, log_level="error", timeout_keep_alive=600)).run([listener])


def serve_flask(url, mode, listener):
    app, engine = Flask(__name__), create_engine(url.replace("postgresql", "postgresql+psycopg", 1))
    if mode == "control":
        app.wsgi_app = control(app.wsgi_app)
    if mode == "library":
        import concordat.sqlalchemy
        import concordat.wsgi

        concordat.sqlalchemy.wrap(engine)
        app.wsgi_app = concordat.wsgi.Middleware(app.wsgi_app, routes=ROUTES)

    @app.get("/")
    def query():
        with Session(engine) as session:
            session.scalar(text(QUERY))
        return "done"

    waitress.serve(app, sockets=[listener], threads=1)


def serve_django(url, mode, listener):
    def query(request):
        with connection.cursor() as cursor:
            cursor.execute(QUERY)
        return HttpResponse("done")

    globals()["urlpatterns"] = [path("", query)]
    parts = urlsplit(url)
    database = {"NAME": parts.path[1:], "USER": parts.username, "PASSWORD": parts.password, "HOST": parts.hostname}
    database |= {"PORT": parts.port, "ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None}
    middleware = {"without": [], "control": [f"{__name__}.control"], "library": ["concordat.django.Middleware"]}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        DATABASES={"default": database},
        CONCORDAT_SERVICE={"routes": ROUTES},
        MIDDLEWARE=[*middleware[mode], "django.middleware.common.CommonMiddleware"],
    )
    waitress.serve(get_wsgi_application(), sockets=[listener], threads=1)


def measure(client):
    """Return the requests per second."""
    start = time.perf_counter()
    for _ in range(REQUESTS):
        client.request("GET", "/")
        body = client.getresponse().read()
        assert b"done" in body, body
    return REQUESTS / (time.perf_counter() - start)


def group(url, serve):
    """Start a service in each mode, and return their throughput in each round."""
    services, clients, rounds = [], {}, []
    try:
        for mode in MODES:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                services.append(multiprocessing.get_context("fork").Process(target=serve, args=(url, mode, listener)))
                services[-1].start()
                clients[mode] = http.client.HTTPConnection(*listener.getsockname())

        # Every order is used, because a service is faster if it was also the last one of the previous round.
        for order in itertools.islice(itertools.cycle(itertools.permutations(MODES)), WARM_UP + ROUNDS):
            rounds.append({mode: measure(clients[mode]) for mode in order})
    finally:
        for service in services:
            service.kill()
    return rounds[WARM_UP:]


def compare(url, serve):
    """Print the medians, and return the share of the control's throughput that the library loses."""
    groups = [group(url, serve) for _ in range(GROUPS)]
    rounds = [each for rounds in groups for each in rounds]

    def loss(mode, base, rounds=rounds):
        return statistics.median(1 - each[mode] / each[base] for each in rounds)

    rate = statistics.median(each["without"] for each in rounds)
    worst = max(loss("library", "control", rounds) for rounds in groups)
    print(
        f"{serve.__name__}: {rate:.0f} requests a second without the library; the control loses "
        f"{loss('control', 'without'):.1%}, and the library {loss('library', 'without'):.1%}. Against the control, "
        f"the library loses {loss('library', 'control'):.1%} ({worst:.1%} in the worst process)",
        flush=True,
    )
    return loss("library", "control")


os.environ["CONCORDAT_SIGNING_KEYS"] = secrets.token_hex(32)  # a service does not start without a key
logging.getLogger("waitress").setLevel(logging.ERROR)
print(f"Python {platform.python_version()}, medians of {GROUPS * ROUNDS} interleaved rounds", flush=True)
if max(compare(sys.argv[1], serve) for serve in (serve_fastapi, serve_flask, serve_django)) >= LIMIT:
    sys.exit(f"the limit is {LIMIT:.0%} against the control")
