"""What transfer.py and floor.py share: the databases, and the other end of application.go."""

import os
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any

import uvicorn
from fastapi import FastAPI
from sqlalchemy import Engine, create_engine, make_url, text

CLIENTS = int(os.environ["BENCH_CLIENTS"])
WITHDRAW = text("UPDATE acct SET balance = balance - 1 WHERE id = :account")
DEPOSIT = text("UPDATE acct SET balance = balance + 1 WHERE id = :account")

Transfer = Callable[[int, int], None]  # takes an account and a number of databases


def open_ledgers(**options: Any) -> list[Engine]:
    urls = [make_url(url).set(drivername="postgresql+psycopg") for url in sys.argv[1:]]
    return [create_engine(url, pool_size=CLIENTS, **options) for url in urls]


def serve(transfer: Transfer, service: FastAPI) -> None:
    if port := os.environ.get("BENCH_SERVICE_PORT"):
        listener = socket.create_server(("127.0.0.1", int(port)))
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        server = uvicorn.Server(uvicorn.Config(service, log_level="warning", timeout_keep_alive=3600))
        threading.Thread(target=server.run, args=([listener],), daemon=True).start()

    clients = [threading.Thread(target=serve_client, args=(transfer,)) for _ in range(CLIENTS)]
    for client in clients:
        client.start()
    for client in clients:
        client.join()


def serve_client(transfer: Transfer) -> None:
    with socket.create_connection(("127.0.0.2", int(os.environ["BENCH_PORT"]))) as benchmark:
        for request in benchmark.makefile():
            benchmark.sendall(f"{answer(transfer, request)}\n".encode())


def answer(transfer: Transfer, request: str) -> str:
    account, databases, _reads = map(int, request.split())
    try:
        transfer(account, databases)
    except Exception as error:
        return repr(error).replace("\n", " ")
    return "committed"
