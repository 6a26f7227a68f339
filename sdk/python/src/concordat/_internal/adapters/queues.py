"""Rejects Celery and Huey tasks that are sent during a distributed transaction.

Such a task could start before the transaction's writes are visible, and would run even after a rollback.

Both libraries ignore exceptions from signal handlers, so a signal cannot block a task. This module therefore patches
the public methods through which every task leaves the process.
"""

import functools
from typing import Any

from ..request.context import current
from ..request.handover import check_handover
from ..wire.errors import JOB_ADVICE
from .call_site import call_site
from .imports import Guards


def _guard(owner: type, name: str, queue: str, deferred_form: str) -> None:
    send = getattr(owner, name)

    @functools.wraps(send)
    def send_outside_runs(*args: Any, **options: Any) -> Any:
        if request := current():
            raise request.state.forbid(
                f"the {queue} task at {call_site()} would start before the global commit, and also after a rollback; "
                f"in Django, {deferred_form} waits for the global commit, as an after-commit callback does. "
                f"{JOB_ADVICE} [early-side-effect]"
            )
        check_handover()
        return send(*args, **options)

    setattr(owner, name, send_outside_runs)


def _guard_celery(module: Any) -> None:
    _guard(module.Celery, "send_task", "Celery", "delay_on_commit")


def _guard_huey(module: Any) -> None:
    """Guard the storages of a module. ``Huey.enqueue`` would not do, because djhuey keeps a reference to it."""
    for storage in vars(module).values():
        if isinstance(storage, type) and storage.__module__ == module.__name__ and "enqueue" in vars(storage):
            _guard(storage, "enqueue", "Huey", "on_commit_task")


_HUEY_STORAGES = "huey.storage", "huey.contrib.hueystore", "huey.contrib.sql_huey", "huey.contrib.valkey_glide"
GUARDS: Guards = {"celery.app.base": _guard_celery, **dict.fromkeys(_HUEY_STORAGES, _guard_huey)}
