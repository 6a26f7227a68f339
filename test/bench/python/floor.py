"""The floor of transfer.py. It sends the messages that floor.go puts in its environment.

Usage: floor.py FROM_URL TO_URL
"""

import contextlib
import hmac
import http.client
import json
import os
import secrets
import ssl
import threading
from urllib.parse import urlsplit

import psycopg
from application import DEPOSIT, WITHDRAW, open_ledgers, serve
from fastapi import FastAPI, Request, Response
from sqlalchemy import Connection

ENV = dict(os.environ)
KEY = ENV["CONCORDAT_SIGNING_KEYS"].encode()
URL = urlsplit(ENV["FLOOR_URL"])
TLS = ssl.create_default_context(cafile=ENV["FLOOR_CA"])
TLS.load_cert_chain(ENV["CONCORDAT_CREDENTIALS"])

Run = tuple[str, str]  # the ids of a transaction and of its run

ledgers = open_ledgers(isolation_level="AUTOCOMMIT")
service = FastAPI()
thread = threading.local()


def message(variable: str, run: Run) -> str:
    return ENV[variable].replace("{id}", run[0]).replace("{run}", run[1])


def send(connection: Connection, variable: str, run: Run) -> None:
    connection.connection.driver_connection.execute(message(variable, run), prepare=False)


def submit(run: Run) -> None:
    if not hasattr(thread, "node"):
        thread.node = http.client.HTTPSConnection(URL.netloc, context=TLS)
    thread.node.request("POST", URL.path, message("FLOOR_SUBMIT", run).encode(), {"Content-Type": "application/json"})
    answer = json.load(thread.node.getresponse())
    if answer.get("outcome") != "COMMIT":
        raise RuntimeError(answer)


def transfer(account: int, _databases: int) -> None:
    run = secrets.token_hex(10), secrets.token_hex(7)
    with ledgers[0].connect() as source, ledgers[1].connect() as target:
        for connection, update in (source, WITHDRAW), (target, DEPOSIT):
            send(connection, "FLOOR_BEGIN", run)
            connection.execute(update, {"account": account})
        for i, connection in enumerate((source, target)):
            send(connection, f"FLOOR_PREPARE_{i}", run)

        submit(run)
        for i, connection in enumerate((source, target)):
            with contextlib.suppress(psycopg.Error):  # the agent may have been first
                send(connection, f"FLOOR_COMMIT_{i}", run)


def sign(text: str) -> str:
    return hmac.digest(KEY, text.encode(), "sha256").hex()


@service.post("/deposit")
def deposit(request: Request) -> Response:
    header, signature = request.headers["Concordat-Transaction"].split(";sig=")
    if not hmac.compare_digest(signature, sign(f"concordat-request\nPOST\n{header}")):
        return Response(status_code=403)
    transaction_id, run_id = header.partition(";")[0].split(":")
    run = transaction_id, run_id

    with ledgers[1].connect() as connection:
        send(connection, "FLOOR_BEGIN", run)
        connection.execute(DEPOSIT, {"account": int(request.url.query)})
        send(connection, "FLOOR_PREPARE_1", run)

    receipts = message("FLOOR_RECEIPTS", run)
    signature = sign(f"concordat-response\n{signature}\n{receipts}")
    return Response(headers={"Concordat-Receipts": f"{receipts};sig={signature}"})


serve(transfer, service)
