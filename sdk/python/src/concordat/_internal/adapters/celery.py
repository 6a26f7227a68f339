"""Rejects Celery tasks that are sent during a distributed transaction.

Such a task could start before the transaction's writes are visible, and would run even after a rollback.

Celery's signals cannot block a task, because Celery ignores exceptions from signal handlers. This module therefore
patches the public method ``Celery.send_task``, which both ``delay`` and ``apply_async`` call.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any

from ..request.context import current
from ..request.handover import check_handover
from ..wire.errors import JOB_ADVICE

_Celery = importlib.import_module("celery").Celery
_send_task = _Celery.send_task


@functools.wraps(_send_task)
def _send_outside_runs(*args: Any, **options: Any) -> Any:
    if request := current():
        raise request.state.forbid(
            "a Celery task would start before the global commit, and also after a rollback; Django's delay_on_commit "
            f"waits for the global commit, as an after-commit callback does. {JOB_ADVICE}"
        )
    check_handover()
    return _send_task(*args, **options)


_Celery.send_task = _send_outside_runs
