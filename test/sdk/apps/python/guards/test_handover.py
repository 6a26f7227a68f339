"""Work that a run hands over without its context may make plain reads, and nothing else. Other work is unaffected."""

import asyncio
import contextvars
import functools
import logging
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.pool import ThreadPool

import anyio.to_thread
import django.db
import httpx
import psycopg2
import pymysql
import pytest
import requests
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery
from database import INSERT, IS_POSTGRES, LOGIN, OPTIONS, PARTICIPANT, POOL, SELECT, TABLE, new_engine, take_rows
from django.conf import settings

import concordat
import concordat.httpx
import concordat.requests
import concordat.sqlalchemy
from concordat._internal.request import handover
from concordat._internal.request.log_limit import LogLimit

pymysql.install_as_MySQLdb()
settings.configure(
    INSTALLED_APPS=["concordat.django"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends." + ("postgresql" if IS_POSTGRES else "mysql"),
            "NAME": POOL["database"],
            **{name.upper(): POOL[name] for name in ("user", "password", "host", "port")},
            "OPTIONS": OPTIONS,
            "CONCORDAT": {"PARTICIPANT": PARTICIPANT},
        }
    },
    TIME_ZONE="Europe/Paris",  # a new connection has to set it
)
django.setup()

transaction = concordat.transaction(timeout=60, deadline=90)
engine = concordat.sqlalchemy.wrap(new_engine(), participant=PARTICIPANT)
strict = concordat.sqlalchemy.wrap(new_engine(), strict=True)
executor = ThreadPoolExecutor(max_workers=1)
older_pool = ThreadPool(1)


# The ways to send a statement.


def send(sql, through=engine):
    with through.begin() as connection:
        connection.exec_driver_sql(sql)


def write(*ignored):
    send(INSERT)


def in_savepoint(sql):
    with engine.begin() as connection, connection.begin_nested():
        connection.exec_driver_sql(sql)


def with_django(sql):
    with closing(django.db.connection), django.db.transaction.atomic(), django.db.transaction.atomic():
        django.db.connection.cursor().execute(sql)


def with_driver(sql, connect=lambda: psycopg2.connect(**LOGIN) if IS_POSTGRES else pymysql.connect(**LOGIN, **OPTIONS)):
    with closing(connect()) as connection:
        connection.cursor().execute(sql)
        connection.commit()


SENDERS = {
    "a wrapped engine": send,
    "a savepoint": in_savepoint,
    "a new wrapped engine": lambda sql: send(sql, concordat.sqlalchemy.wrap(new_engine(), participant=PARTICIPANT)),
    "a new unwrapped engine": lambda sql: send(sql, new_engine()),
    "a raw connection": lambda sql: with_driver(sql, engine.raw_connection),
    "Django": with_django,
    "a driver": with_driver,
}


# The ways to hand work over. Each waits for the work, and swallows its refusal.


def quietly(work):
    def run(*ignored):
        with suppress(concordat.Error):
            work()

    return run


def in_thread(work, kind=lambda target: threading.Thread(target=target)):
    thread = kind(quietly(work))
    thread.start()
    thread.join()


def in_task(work):
    error = executor.submit(work).exception()
    assert error is None or isinstance(error, concordat.Error), error


def in_loop_executor(work):
    async def main():
        await asyncio.get_running_loop().run_in_executor(None, quietly(work))

    asyncio.run(main())


def in_callback(work):
    has_callback = threading.Event()
    executor.submit(has_callback.wait).add_done_callback(quietly(work))
    has_callback.set()
    executor.submit(int).result()


def in_callback_that_outside_work_calls(work):
    future = Future()
    future.add_done_callback(quietly(work))
    with concordat.outside():
        future.set_result(None)


def in_new_pool(work):
    with ThreadPool(1) as pool:
        pool.apply(quietly(work))


def with_context(work):
    return functools.partial(contextvars.copy_context().run, work)


LOSE_CONTEXT = {
    "a thread": in_thread,
    "a timer": lambda work: in_thread(work, lambda target: threading.Timer(0, target)),
    "a task": in_task,
    "Executor.map": lambda work: list(executor.map(quietly(work), [1])),
    "run_in_executor": in_loop_executor,
    "a thread's task": lambda work: in_thread(lambda: in_task(work)),
    "a task's thread": lambda work: in_task(lambda: in_thread(work)),
    "a task's to_thread": lambda work: in_task(lambda: asyncio.run(asyncio.to_thread(work))),
    "a task's sync_to_async": lambda work: in_task(async_to_sync(sync_to_async(work, thread_sensitive=False))),
    "add_done_callback": in_callback,
    "a thread's callback": lambda work: in_thread(lambda: in_callback(work)),
    "a callback that outside work calls": in_callback_that_outside_work_calls,
    "a new ThreadPool": in_new_pool,
    "ThreadPool.map": lambda work: older_pool.map(quietly(work), [1]),
    "ThreadPool.imap": lambda work: list(older_pool.imap(func=quietly(work), iterable=[1])),
    "a callback of ThreadPool": lambda work: older_pool.apply_async(int, callback=quietly(work)).wait(),
}


# Programs that are correct, although they resemble those above.


def in_finished_future(work):
    future = Future()
    future.set_result(None)
    future.add_done_callback(lambda _: work())


def on_connection_of_run():
    with engine.begin() as connection:
        in_task(lambda: connection.exec_driver_sql(INSERT))


def write_outside():
    with concordat.outside():
        write()


def as_ordinary_request(work):
    """Do work on a thread that no run has started, as a server does for a request."""
    with concordat.outside():
        in_thread(work)


def share_new_executor():
    with ThreadPoolExecutor(max_workers=1) as shared:
        shared.submit(int).result()
        as_ordinary_request(lambda: shared.submit(write).result())


def share_new_pool():
    with ThreadPool(1) as shared:
        as_ordinary_request(lambda: shared.apply(write))
        as_ordinary_request(lambda: shared.apply_async(int, callback=write).wait())


def complete_future_of_ordinary_request(complete):
    future = Future()
    as_ordinary_request(lambda: future.add_done_callback(write))
    complete(lambda: future.set_result(None))


def start_worker_that_writes_later(start):
    jobs = queue.Queue()
    worker = threading.Thread(target=lambda: jobs.get()())
    start(worker.start)

    def give_job():
        jobs.put(lambda: (write(), in_task(write), transaction(write)()))
        worker.join()

    concordat.after_rollback(give_job)


@dataclass
class Refused:
    """A program that fails its run. Anywhere else it works, and adds ``rows`` rows."""

    program: Callable[[], object]
    rows: int = 0


@dataclass
class Works:
    """A program that works in a run. ``rows`` of its rows commit independently, and stay after the run's rollback."""

    program: Callable[[], object]
    rows: int = 0


def task(function, *args):
    return lambda: in_task(lambda: function(*args))


def call_service():
    transport = httpx.MockTransport(lambda request: httpx.Response(200))
    concordat.httpx.wrap(httpx.Client(transport=transport)).post("http://service")


def call_service_with_requests():
    with suppress(requests.exceptions.InvalidSchema):
        concordat.requests.wrap(requests.Session()).post("unsent://service")


PROGRAMS = {
    **{f"a write in {name}": Refused(functools.partial(way, write), 1) for name, way in LOSE_CONTEXT.items()},
    **{f"a write through {name}": Refused(task(sender, INSERT), 1) for name, sender in SENDERS.items()},
    **{f"a function through {name}": Refused(task(s, f"SELECT add_{TABLE}()"), 1) for name, s in SENDERS.items()},
    **{f"a lock through {name}": Refused(task(s, f"SELECT n FROM {TABLE} FOR UPDATE")) for name, s in SENDERS.items()},
    "a transaction function": Refused(task(transaction(write)), 1),
    "after_commit": Refused(task(concordat.after_commit, write), 1),
    "after_rollback": Refused(task(concordat.after_rollback, write)),
    "httpx": Refused(task(call_service)),
    "requests": Refused(task(call_service_with_requests)),
    "Celery": Refused(task(lambda: Celery(broker="memory://", set_as_current=False).send_task("mail"))),
    # Plain reads.
    **{f"a read in {name}": Works(functools.partial(w, lambda: send(SELECT))) for name, w in LOSE_CONTEXT.items()},
    **{f"a read through {name}": Works(task(sender, SELECT)) for name, sender in SENDERS.items()},
    # Writes that take part in the run.
    "copy_context": Works(lambda: executor.submit(with_context(write)).result()),
    "copy_context in a callback": Works(lambda: in_callback(with_context(write))),
    "to_thread": Works(lambda: asyncio.run(asyncio.to_thread(write))),
    "anyio": Works(lambda: anyio.run(anyio.to_thread.run_sync, write)),
    "asgiref": Works(async_to_sync(sync_to_async(write, thread_sensitive=False))),
    "the callback of a finished future": Works(lambda: in_finished_future(write)),
    "the run's connection on another thread": Works(on_connection_of_run),
    # Writes that are not the run's.
    **{f"outside() in {name}": Works(functools.partial(way, write_outside), 1) for name, way in LOSE_CONTEXT.items()},
    "an executor whose worker the run has started": Works(share_new_executor, 1),
    "a ThreadPool that the run has created": Works(share_new_pool, 2),
    "another's callback that the run calls": Works(lambda: complete_future_of_ordinary_request(lambda f: f()), 1),
    "another's callback that a task calls": Works(lambda: complete_future_of_ordinary_request(in_task), 1),
    "a worker that the run has started": Works(lambda: start_worker_that_writes_later(lambda start: start()), 3),
    "a worker that a task has started": Works(lambda: start_worker_that_writes_later(in_task), 3),
}


def each(kind):
    programs = {name: program for name, program in PROGRAMS.items() if isinstance(program, kind)}
    return pytest.mark.parametrize("case", programs.values(), ids=programs)


@pytest.fixture(autouse=True)
def _new_log_limit(monkeypatch):
    monkeypatch.setattr(handover, "_log_limit", LogLimit())


@contextmanager
def run_in_flight():
    has_begun, may_end = threading.Event(), threading.Event()
    with ThreadPoolExecutor() as other:
        run = other.submit(transaction(lambda: (has_begun.set(), may_end.wait())))
        run.add_done_callback(lambda _: has_begun.set())
        has_begun.wait()
        try:
            yield
        finally:
            may_end.set()
        run.result()


def errors(caplog):
    return [record.message for record in caplog.records if record.levelno >= logging.ERROR]


REFUSAL = r"another thread at .*test_handover.py:\d+ .*copy_context.*\[context-lost\]"


@each(Refused)
def test_an_escape_fails_the_run(case, caplog):
    with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
        transaction(case.program)()
    assert take_rows() == 0
    assert len(errors(caplog)) == 1


@each(Refused)
def test_the_same_program_works_outside_a_run(case, caplog):
    case.program()
    with run_in_flight():
        case.program()
    transaction(as_ordinary_request)(case.program)
    assert (take_rows(), errors(caplog)) == (3 * case.rows, [])


@each(Works)
def test_a_correct_program_works_in_a_run(case, caplog):
    has_ended = threading.Event()

    @transaction
    def work():
        case.program()
        concordat.after_rollback(has_ended.set)  # this raises if the run has failed
        raise LookupError

    with pytest.raises(LookupError):
        work()
    has_ended.wait()
    assert (take_rows(), errors(caplog)) == (case.rows, [])


def test_a_strict_pool_refuses_reads_too_and_fails_the_run():
    with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
        transaction(task(send, SELECT, strict))()


@pytest.mark.parametrize("sender", [send, with_django])
def test_a_serializable_run_refuses_reads_too(sender):
    with pytest.raises(concordat.RollbackOnlyError, match="serializable and could not check"):
        concordat.transaction(timeout=60, deadline=90, isolation="SERIALIZABLE")(task(sender, SELECT))()


def test_work_that_outlives_its_run_is_refused_and_logged_once(caplog):
    has_ended = threading.Event()
    blocker = executor.submit(has_ended.wait)

    @transaction
    def hand_over():
        blocker.add_done_callback(write)
        return executor.submit(send, SELECT), [executor.submit(write) for _ in range(20)]

    read, writes = hand_over()
    has_ended.set()

    read.result()
    for future in writes:
        with pytest.raises(concordat.NoTransactionError, match=REFUSAL):
            future.result()
    assert take_rows() == 0
    assert [record.name for record in caplog.records].count("concordat") == 2  # one for each line that handed over


def test_a_log_handler_may_store_the_refusal_in_the_database(monkeypatch):
    handler = logging.Handler(logging.ERROR)
    handler.emit = write
    monkeypatch.setattr(logging.getLogger("concordat"), "handlers", [handler])
    with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
        transaction(task(write))()
    assert take_rows() == 1
