"""Tests that a task of RQ, Dramatiq or Django cannot leave the process before the global commit."""

import datetime
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import django.db
import django.tasks
import dramatiq
import fakeredis
import pytest
import rq
import rq_scheduler  # type: ignore[import-untyped]
from django.test import override_settings
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker
from dramatiq.brokers.stub import StubBroker
from support import named

import concordat
import concordat.testing

LATER = datetime.timedelta(hours=1)
MESSAGE: Any = dramatiq.Message("default", "mail", (), {}, {})
REFUSAL = r"task at .*test_queues.py:\d+ would start before the global commit.*\[early-side-effect\]"

server = fakeredis.FakeRedis()
queue = rq.Queue(connection=server)


@pytest.fixture(autouse=True)
def _empty_server() -> Iterator[None]:
    server.flushall()
    with concordat.testing.enable():
        yield


def mail() -> bool:
    return concordat.in_transaction()


def with_django_tasks() -> None:
    """Use the backend for RQ, which belongs to the backport of Django's tasks."""
    with override_settings(RQ_QUEUES={"default": {}}), pytest.MonkeyPatch.context() as patch:
        from django_tasks.base import Task
        from django_tasks_rq import RQBackend

        backend = RQBackend("default", {})
        patch.setattr("django_rq.queues.get_connection", lambda *args, **options: server)
        patch.setattr(Task, "get_backend", lambda task: backend)
        Task(func=mail, priority=0, backend="default", queue_name="default", run_after=None).enqueue()


SENDERS: dict[str, Callable[[], object]] = {
    "RQ": lambda: queue.enqueue(mail),
    "RQ, many": lambda: queue.enqueue_many([queue.prepare_data(mail)]),
    "RQ, later": lambda: queue.enqueue_in(LATER, mail),
    "RQ, later on a synchronous queue": lambda: rq.Queue(connection=server, is_async=False).enqueue_in(LATER, mail),
    "rq-scheduler": lambda: rq_scheduler.Scheduler(connection=server).enqueue_in(LATER, mail),
    "Dramatiq": lambda: RedisBroker(client=server).enqueue(MESSAGE),  # type: ignore[no-untyped-call]
    "Django's tasks on RQ": with_django_tasks,
}


@pytest.mark.parametrize("sender", SENDERS)
def test_a_task_fails_the_run(sender: str) -> None:
    @concordat.transaction
    def order() -> None:
        with suppress(concordat.Error):
            SENDERS[sender]()

    with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
        order()
    with ThreadPoolExecutor() as executor, pytest.raises(concordat.RollbackOnlyError, match=named("context-lost")):
        concordat.transaction(lambda: executor.submit(SENDERS[sender]).exception())()
    assert not server.keys()


@pytest.mark.parametrize("sender", SENDERS)
@pytest.mark.parametrize("defer", [concordat.after_commit, django.db.transaction.on_commit])
def test_a_callback_may_send_the_task(sender: str, defer: Any) -> None:
    @concordat.transaction
    def order() -> None:
        with django.db.transaction.atomic():
            defer(SENDERS[sender])
        assert not server.keys()

    order()
    assert server.keys()


@pytest.mark.parametrize("broker", [RabbitmqBroker, StubBroker])
def test_the_other_brokers_of_dramatiq_are_guarded(broker: Any) -> None:
    unconnected = broker.__new__(broker)
    with pytest.raises(concordat.RollbackOnlyError, match=REFUSAL):
        concordat.transaction(lambda: unconnected.enqueue(MESSAGE))()


def test_a_task_that_runs_at_once_takes_part() -> None:
    @concordat.transaction
    def order() -> None:
        assert rq.Queue(connection=server, is_async=False).enqueue(mail).return_value()
        assert django.tasks.task(mail).enqueue().return_value

    order()
