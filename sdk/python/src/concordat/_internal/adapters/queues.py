"""Rejects the tasks of Celery, Huey, RQ and Dramatiq that are sent during a distributed transaction.

Such a task could start before the transaction's writes are visible, and would run even after a rollback.

None of them has a hook that can block a task, so this module patches the public methods through which every task leaves
the process. Django's tasks need no guard of their own: a backend that stores them in Django's database takes part in
the transaction, and the others end in a client such as these.
"""

import functools
from collections.abc import Callable
from typing import Any

from ..request.context import current
from ..request.handover import check_handover
from ..wire.errors import JOB_ADVICE
from ..wire.problem import Problem
from .call_site import call_site
from .imports import Guards


def _guard(
    owner: type,
    name: str,
    queue: str,
    deferred_form: str = "transaction.on_commit",
    runs_inline: Callable[[Any], bool] = lambda self: False,
) -> None:
    send = getattr(owner, name)

    @functools.wraps(send)
    def send_outside_runs(self: object, /, *args: Any, **options: Any) -> Any:
        if runs_inline(self):
            return send(self, *args, **options)
        if request := current():
            raise request.state.forbid(
                Problem(
                    "early-side-effect",
                    f"the {queue} task at {call_site()} would start before the global commit, and also after a "
                    f"rollback; in Django, {deferred_form} waits for the global commit, as an after-commit callback "
                    f"does. {JOB_ADVICE}",
                )
            )
        check_handover()
        return send(self, *args, **options)

    setattr(owner, name, send_outside_runs)


def _guard_celery(module: Any) -> None:
    _guard(module.Celery, "send_task", "Celery", "delay_on_commit")


def _guard_huey(module: Any) -> None:
    """Guard the storages of a module. ``Huey.enqueue`` would not do, because djhuey keeps a reference to it."""
    for storage in vars(module).values():
        if isinstance(storage, type) and storage.__module__ == module.__name__ and "enqueue" in vars(storage):
            _guard(storage, "enqueue", "Huey", "on_commit_task")


def _guard_rq(module: Any) -> None:
    _guard(module.Queue, "schedule_job", "RQ")
    for name in "enqueue_job", "enqueue_many":
        _guard(module.Queue, name, "RQ", runs_inline=lambda queue: not queue.is_async)


def _guard_rq_scheduler(module: Any) -> None:
    for name in "enqueue_at", "enqueue_in", "schedule", "cron":
        _guard(module.Scheduler, name, "RQ")


_HUEY_STORAGES = "huey.storage", "huey.contrib.hueystore", "huey.contrib.sql_huey", "huey.contrib.valkey_glide"
GUARDS: Guards = {
    "celery.app.base": _guard_celery,
    **dict.fromkeys(_HUEY_STORAGES, _guard_huey),
    "rq.queue": _guard_rq,
    "rq_scheduler.scheduler": _guard_rq_scheduler,
    "dramatiq.brokers.rabbitmq": lambda module: _guard(module.RabbitmqBroker, "enqueue", "Dramatiq"),
    "dramatiq.brokers.redis": lambda module: _guard(module.RedisBroker, "enqueue", "Dramatiq"),
    "dramatiq.brokers.stub": lambda module: _guard(module.StubBroker, "enqueue", "Dramatiq"),
}
