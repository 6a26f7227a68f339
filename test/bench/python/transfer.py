"""Transfers between databases, with SQLAlchemy and a thread for each client. As a service, it uses FastAPI.

Usage: transfer.py DATABASE_URL...
"""

from application import DEPOSIT, WITHDRAW, open_ledgers, serve
from fastapi import FastAPI, Request, Response

import concordat
import concordat.asgi
import concordat.sqlalchemy

ledgers = [concordat.sqlalchemy.wrap(engine) for engine in open_ledgers()]
service = FastAPI()
service.add_middleware(concordat.asgi.Middleware, routes={"POST /deposit": {"incoming": "accept"}})


@concordat.transaction
def transfer(account: int, databases: int) -> None:
    for i, ledger in enumerate(ledgers[:databases]):
        with ledger.begin() as connection:
            connection.execute(DEPOSIT if i % 2 else WITHDRAW, {"account": account})


@service.post("/deposit")
def deposit(request: Request) -> Response:
    with ledgers[1].begin() as connection:
        connection.execute(DEPOSIT, {"account": int(request.url.query)})
    return Response()


serve(transfer, service)
