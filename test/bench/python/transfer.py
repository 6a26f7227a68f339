"""Transfers between two databases, with SQLAlchemy and a thread for each client. See application.go.

Usage: transfer.py DATABASE_URL DATABASE_URL
"""

import os
import socket
import sys
import threading

from sqlalchemy import create_engine, make_url, text

import concordat
import concordat.sqlalchemy

CLIENTS = int(os.environ["BENCH_CLIENTS"])
WITHDRAW = text("UPDATE acct SET balance = balance - 1 WHERE id = :account")
DEPOSIT = text("UPDATE acct SET balance = balance + 1 WHERE id = :account")

urls = [make_url(url).set(drivername="postgresql+psycopg") for url in sys.argv[1:]]
ledgers = [concordat.sqlalchemy.wrap(create_engine(url, pool_size=CLIENTS)) for url in urls]


@concordat.transaction
def transfer(account: int) -> None:
    for ledger, update in zip(ledgers, (WITHDRAW, DEPOSIT), strict=True):
        with ledger.begin() as connection:
            connection.execute(update, {"account": account})


def answer(request: str) -> str:
    try:
        transfer(int(request.split()[1]))
    except Exception as error:
        return repr(error).replace("\n", " ")
    return "committed"


def serve_client() -> None:
    with socket.create_connection(("127.0.0.2", int(os.environ["BENCH_PORT"]))) as benchmark:
        for request in benchmark.makefile():
            benchmark.sendall(f"{answer(request)}\n".encode())


clients = [threading.Thread(target=serve_client) for _ in range(CLIENTS)]
for client in clients:
    client.start()
for client in clients:
    client.join()
