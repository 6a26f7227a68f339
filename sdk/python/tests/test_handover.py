"""Tests that work which a transaction hands to another thread cannot commit by itself, and that other work can."""

import asyncio
import contextvars
import functools
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio.to_thread
import django.db
import httpx
import pytest
import requests
import sqlalchemy
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery  # type: ignore[import-untyped]
from support import application, handle, receipts, wsgi_client

import concordat
import concordat.httpx
import concordat.requests
import concordat.sqlalchemy
import concordat.testing

Work = Callable[[], object]
REFUSAL = r"another thread at .*test_handover.py:\d+ .*copy_context"


class Ledger:
    def __init__(self, directory: Path) -> None:
        url = f"sqlite:///{directory}/ledger"
        self.unwrapped = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
        self.engine = concordat.sqlalchemy.wrap(sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool))
        with self.engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE entries (n int)")

    def write(self, engine: sqlalchemy.Engine | None = None) -> None:
        with (engine or self.engine).begin() as connection:
            connection.exec_driver_sql("INSERT INTO entries VALUES (1)")

    def rows(self) -> int:
        with self.engine.connect() as connection:
            return len(connection.exec_driver_sql("SELECT n FROM entries").all())


@pytest.fixture
def ledger(tmp_path: Path) -> Iterator[Ledger]:
    with concordat.testing.enable():
        yield Ledger(tmp_path)


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(max_workers=1) as executor:
        yield executor


def swallowing(work: Work) -> Work:
    def run() -> None:
        with suppress(concordat.Error):
            work()

    return run


def in_thread(work: Work) -> None:
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()


def in_timer(work: Work) -> None:  # a subclass that overrides ``run``
    timer = threading.Timer(0, work)
    timer.start()
    timer.join()


def in_executor(work: Work) -> None:
    with ThreadPoolExecutor() as executor:
        list(executor.map(lambda _: work(), [1]))


def in_loop_executor(work: Work) -> None:
    async def main() -> None:
        await asyncio.get_running_loop().run_in_executor(None, work)

    asyncio.run(main())


LOSE_CONTEXT: dict[str, Callable[[Work], object]] = {
    "Thread": in_thread,
    "Timer": in_timer,
    "executor": in_executor,
    "run_in_executor": in_loop_executor,
    "executor in a thread": lambda work: in_thread(lambda: in_executor(work)),
}
KEEP_CONTEXT: dict[str, Callable[[Work], object]] = {
    "copy_context": lambda work: in_thread(functools.partial(contextvars.copy_context().run, work)),
    "to_thread": lambda work: asyncio.run(asyncio.to_thread(work)),
    "anyio": lambda work: anyio.run(anyio.to_thread.run_sync, work),
    "asgiref": lambda work: async_to_sync(sync_to_async(work, thread_sensitive=False))(),
}


@pytest.mark.parametrize("way", LOSE_CONTEXT)
def test_a_write_without_the_context_fails_the_run(way: str, ledger: Ledger) -> None:
    with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
        concordat.transaction(LOSE_CONTEXT[way])(swallowing(ledger.write))
    assert ledger.rows() == 0


def query_in_django() -> None:
    try:
        django.db.connection.cursor().execute("SELECT 1")
    finally:
        django.db.connection.connection.close()


ESCAPES: dict[str, Callable[[Ledger], Any]] = {
    "an unwrapped engine": lambda ledger: ledger.write(ledger.unwrapped),
    "a raw connection": lambda ledger: ledger.engine.raw_connection().close(),
    "Django": lambda ledger: query_in_django(),
    "a transaction function": lambda ledger: concordat.transaction(ledger.write)(),
    "an async transaction function": lambda ledger: asyncio.run(concordat.Client().arun(lambda: asyncio.sleep(0))),
    "submit": lambda ledger: concordat.Client().submit({"shop": 1}),
    "after_commit": lambda ledger: concordat.after_commit(ledger.unwrapped.dispose),
    "after_rollback": lambda ledger: concordat.after_rollback(ledger.write),
    "httpx": lambda ledger: concordat.httpx.wrap(
        httpx.Client(transport=httpx.MockTransport(lambda request: httpx.Response(200)))
    ).post("http://service"),
    "requests": lambda ledger: concordat.requests.wrap(requests.Session()).post("unsent://service"),
    "Celery": lambda ledger: Celery(broker="memory://", set_as_current=False).send_task("mail"),
}


@pytest.mark.parametrize("escape", ESCAPES)
def test_every_kind_of_work_is_refused(escape: str, ledger: Ledger) -> None:
    with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
        concordat.transaction(in_executor)(swallowing(lambda: ESCAPES[escape](ledger)))
    assert ledger.rows() == 0


def test_a_handler_that_loses_the_context_fails_its_request(ledger: Ledger) -> None:
    assert receipts(handle(lambda: in_loop_executor(swallowing(ledger.write)))) == "failed rollback-only"
    assert ledger.rows() == 0


def test_a_task_that_outlives_its_run_is_refused_and_logged(
    ledger: Ledger, executor: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    has_ended = threading.Event()
    executor.submit(has_ended.wait)
    task = concordat.transaction(lambda: executor.submit(ledger.write))()
    has_ended.set()

    with pytest.raises(concordat.NoTransactionError, match=REFUSAL):
        task.result()
    assert "another thread" in caplog.text
    assert ledger.rows() == 0


@pytest.mark.parametrize("way", KEEP_CONTEXT)
def test_work_that_keeps_the_context_takes_part(way: str, ledger: Ledger) -> None:
    @concordat.transaction
    def book(fails: bool) -> None:
        KEEP_CONTEXT[way](ledger.write)
        if fails:
            raise LookupError

    with pytest.raises(LookupError):
        book(fails=True)
    book(fails=False)
    assert ledger.rows() == 1


def test_a_connection_of_the_run_may_be_used_on_another_thread(ledger: Ledger) -> None:
    @concordat.transaction
    def book() -> None:
        with ledger.engine.begin() as connection:
            in_executor(lambda: connection.exec_driver_sql("INSERT INTO entries VALUES (1)"))

    book()
    assert ledger.rows() == 1


@pytest.mark.parametrize("way", LOSE_CONTEXT)
def test_work_outside_a_transaction_may_use_any_thread(way: str, ledger: Ledger) -> None:
    def hand_over() -> None:
        LOSE_CONTEXT[way](ledger.write)

    @concordat.transaction
    def book() -> None:
        with concordat.outside():
            hand_over()
        LOSE_CONTEXT[way](write_outside)
        concordat.after_commit(hand_over)

    def write_outside() -> None:
        with concordat.outside():
            ledger.write()

    hand_over()  # as startup code, a migration or a command does
    book()
    wsgi_client(application(hand_over)).get("/").raise_for_status()  # an ordinary request
    hand_over()
    assert ledger.rows() == 6


def test_an_older_worker_may_write_during_a_transaction_and_share_its_executor(
    ledger: Ledger, executor: ThreadPoolExecutor
) -> None:
    has_begun = threading.Event()

    def scheduler() -> None:
        has_begun.wait()
        ledger.write()
        executor.submit(ledger.write).result()

    @concordat.transaction
    def book() -> None:
        executor.submit(int).result()  # starts the executor's only thread
        has_begun.set()
        worker.join()

    worker = threading.Thread(target=scheduler)
    worker.start()
    book()
    executor.submit(ledger.write).result()
    assert ledger.rows() == 3


def test_a_worker_that_a_transaction_started_works_afterwards(ledger: Ledger) -> None:
    jobs: queue.Queue[Work] = queue.Queue()
    worker = threading.Thread(target=lambda: jobs.get()())
    concordat.transaction(worker.start)()

    def job() -> None:
        ledger.write()
        in_executor(ledger.write)
        concordat.transaction(ledger.write)()

    jobs.put(job)
    worker.join()
    assert ledger.rows() == 3
