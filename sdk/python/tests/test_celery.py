"""Celery tasks that a Django application sends from on_commit, as the guide describes."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from celery import Celery  # type: ignore[import-untyped]
from django.db import transaction

import concordat
import concordat.testing

SENDERS: dict[str, Callable[[Any], object]] = {
    "on_commit": lambda task: transaction.on_commit(task.delay),
    "delay_on_commit": lambda task: task.delay_on_commit(),
}


@pytest.mark.parametrize("sender", SENDERS)
@pytest.mark.parametrize("commits", [True, False])
@concordat.testing.enable()
def test_a_task_waits_for_the_global_commit(sender: str, commits: bool) -> None:
    app = Celery(broker="memory://", task_cls="celery.contrib.django.task:DjangoTask", set_as_current=False)
    app.conf.task_default_queue = "mail"
    with app, app.connection() as connection, connection.SimpleQueue("mail") as queue:
        queue.clear()
        task = app.task(name="mail")(concordat.in_transaction)

        @concordat.transaction
        def order() -> None:
            with transaction.atomic():
                SENDERS[sender](task)
            assert queue.qsize() == 0
            if not commits:
                raise KeyError

        with suppress(KeyError):
            order()
        assert queue.qsize() == int(commits)
