"""Measures what the library costs a service that runs one query, in requests without a transaction header.

Usage: overhead.py POSTGRES_URL. The database needs the table accounts, and no agent.
It fails if a service loses 5 % of its throughput or more.
"""

import http.client
import logging
import multiprocessing
import os
import secrets
import socket
import statistics
import sys
import time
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

# Two processes with the same code differ by a few percent, so several pairs are forked from this one.
PAIRS, WARM_UP, ROUNDS, REQUESTS = 5, 4, 18, 25
QUERY = "SELECT count(*) FROM accounts WHERE id = 1"


def serve_fastapi(url, joined, listener):
    app, engine = FastAPI(), create_async_engine(url.replace("postgresql", "postgresql+asyncpg", 1))
    if joined:
        import concordat.asgi
        import concordat.sqlalchemy

        concordat.sqlalchemy.wrap(engine)
        app.add_middleware(concordat.asgi.Middleware, incoming="accept")

    @app.get("/")
    async def query():
        async with AsyncSession(engine) as session:
            await session.scalar(text(QUERY))
        return time.process_time()

    uvicorn.Server(uvicorn.Config(app, log_level="error", timeout_keep_alive=600)).run([listener])


def serve_flask(url, joined, listener):
    app, engine = Flask(__name__), create_engine(url.replace("postgresql", "postgresql+psycopg", 1))
    if joined:
        import concordat.sqlalchemy
        import concordat.wsgi

        concordat.sqlalchemy.wrap(engine)
        app.wsgi_app = concordat.wsgi.Middleware(app.wsgi_app, incoming="accept")

    @app.get("/")
    def query():
        with Session(engine) as session:
            session.scalar(text(QUERY))
        return str(time.process_time())

    waitress.serve(app, sockets=[listener], threads=1)


def serve_django(url, joined, listener):
    def query(request):
        with connection.cursor() as cursor:
            cursor.execute(QUERY)
        return HttpResponse(time.process_time())

    globals()["urlpatterns"] = [path("", query)]
    parts = urlsplit(url)
    database = {"NAME": parts.path[1:], "USER": parts.username, "PASSWORD": parts.password, "HOST": parts.hostname}
    database |= {"PORT": parts.port, "ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        DATABASES={"default": database},
        CONCORDAT_SERVICE={"incoming": "accept"},
        MIDDLEWARE=["concordat.django.Middleware"] * joined + ["django.middleware.common.CommonMiddleware"],
    )
    waitress.serve(get_wsgi_application(), sockets=[listener], threads=1)


def get(client):
    client.request("GET", "/")
    return float(client.getresponse().read())


def measure(client):
    """Return the requests per second, and the service's microseconds of processor time per request."""
    busy, start = get(client), time.perf_counter()
    used = [get(client) for _ in range(REQUESTS)][-1] - busy
    return REQUESTS / (time.perf_counter() - start), used / REQUESTS * 1e6


def pair(url, serve):
    """Return the rounds of a service without the library, each with the neighbouring one of a service with it."""
    services, clients, rounds = [], [], []
    try:
        for joined in False, True:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                services.append(multiprocessing.get_context("fork").Process(target=serve, args=(url, joined, listener)))
                services[-1].start()
                clients.append(http.client.HTTPConnection(*listener.getsockname()))
        for n in range(WARM_UP + ROUNDS):
            rounds.append({side: measure(clients[side]) for side in (n % 2, 1 - n % 2)})
    finally:
        for service in services:
            service.kill()
    return rounds[WARM_UP:]


def compare(url, serve):
    """Print the medians, and return the change of throughput."""
    rounds, changes = [each for _ in range(PAIRS) for each in pair(url, serve)], []
    for i, unit in enumerate(["requests/s", "µs of processor time"]):
        plain, joined = (statistics.median(each[side][i] for each in rounds) for side in (0, 1))
        changes.append(statistics.median(each[1][i] / each[0][i] - 1 for each in rounds))
        print(f"{serve.__name__:14} {plain:6.0f} {joined:6.0f} {changes[i]:+7.1%}  {unit}", flush=True)
    return changes[0]


os.environ["CONCORDAT_SIGNING_KEYS"] = secrets.token_hex(32)  # a service does not start without a key
logging.getLogger("waitress").setLevel(logging.ERROR)
print(
    f"medians of {PAIRS * ROUNDS} rounds: without the library, with it, change between neighbouring rounds", flush=True
)
if min(compare(sys.argv[1], serve) for serve in (serve_fastapi, serve_flask, serve_django)) <= -0.05:
    sys.exit("the library costs 5 % or more")
