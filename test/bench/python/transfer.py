"""Transfers between two databases, with SQLAlchemy and a thread for each client. See application.go.

Usage: transfer.py FROM_URL TO_URL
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


source, target = map(open_ledger, sys.argv[1:])


@concordat.transaction
def transfer(account: int) -> None:
    with source.begin() as connection:
        connection.execute(WITHDRAW, {"account": account})
    with target.begin() as connection:
        connection.execute(DEPOSIT, {"account": account})


def answer(request: str) -> str:
    try:
        transfer(int(request))
    except Exception as error:
        return repr(error).replace("\n", " ")
    return "committed"


def serve() -> None:
    with socket.create_connection(("127.0.0.1", int(os.environ["BENCH_PORT"]))) as benchmark:
        for request in benchmark.makefile():
            benchmark.sendall(f"{answer(request)}\n".encode())


clients = [threading.Thread(target=serve) for _ in range(CLIENTS)]
for client in clients:
    client.start()
for client in clients:
    client.join()
