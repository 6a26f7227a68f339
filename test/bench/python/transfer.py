"""Transfers between databases, with SQLAlchemy and a thread for each client. See application.go.

Usage: transfer.py DATABASE_URL...
"""

import os
import socket
import sys
import threading

from sqlalchemy import Engine, create_engine, make_url, text

import concordat
import concordat.sqlalchemy

CLIENTS = int(os.environ["BENCH_CLIENTS"])
WITHDRAW = text("UPDATE acct SET balance = balance - 1 WHERE id = :account")
DEPOSIT = text("UPDATE acct SET balance = balance + 1 WHERE id = :account")


def open_ledger(url: str) -> Engine:
    engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"), pool_size=CLIENTS)
    return concordat.sqlalchemy.wrap(engine)


ledgers = [open_ledger(url) for url in sys.argv[1:]]


@concordat.transaction
def transfer(account: int, databases: int) -> None:
    for i, ledger in enumerate(ledgers[:databases]):
        with ledger.begin() as connection:
            connection.execute(DEPOSIT if i % 2 else WITHDRAW, {"account": account})


def answer(request: str) -> str:
    account, databases, _reads = map(int, request.split())
    try:
        transfer(account, databases)
    except Exception as error:
        return repr(error).replace("\n", " ")
    return "committed"


def serve() -> None:
    with socket.create_connection(("127.0.0.2", int(os.environ["BENCH_PORT"]))) as benchmark:
        for request in benchmark.makefile():
            benchmark.sendall(f"{answer(request)}\n".encode())


clients = [threading.Thread(target=serve) for _ in range(CLIENTS)]
for client in clients:
    client.start()
for client in clients:
    client.join()
