"""Rejects work that a request has handed to another thread without its context.

``adapters.threads`` marks the work when it is handed over, so the library never guesses where a statement came from.
Work that no request handed over, such as a migration or a scheduler's job, has no mark.
"""

import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from ..context import context
from ..log import logger
from ..wire.errors import JOB_ADVICE, NoTransactionError
from .request import Request


@dataclass(frozen=True)
class Handover:
    """The mark on a thread, or on an executor's task, that a request has started."""

    request: Request
    call_site: str
    # A task belongs to its request for good. A thread may be a worker that goes on to serve others, so its mark lasts
    # only as long as the request.
    outlasts_request: bool


# The mark, and the thread that it applies to. asgiref copies context variables back to the thread that waits for it.
_marked: ContextVar[tuple[Handover, threading.Thread] | None] = ContextVar("concordat_handover", default=None)


def run_marked(mark: Handover, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    token = _marked.set((mark, threading.current_thread()))
    try:
        return function(*args, **options)
    finally:
        _marked.reset(token)


def active_handover() -> Handover | None:
    """Return the mark that applies to the running code. Code with a context of its own, even outside(), has none."""
    marked = _marked.get()
    if not marked or context.get() is not None:
        return None

    mark, thread = marked
    has_expired = mark.request.state.ended and not mark.outlasts_request
    return mark if thread is threading.current_thread() and not has_expired else None


def check_handover() -> None:
    """Raise, and fail the request, if it has handed the running code to this thread without its context."""
    mark = active_handover()
    if not mark:
        return

    message = (
        f"this work was handed to another thread at {mark.call_site} without its transaction, and would commit outside "
        "it: start it with asyncio.to_thread or contextvars.copy_context().run, and wait for it. "
        f"{JOB_ADVICE} [context-lost]"
    )
    with mark.request.state.mutex:
        if not mark.request.state.ended:
            raise mark.request.state.forbid(message)

    logger.error("transaction %s: %s", mark.request.id, message)  # nobody may ever look at the task's result
    raise NoTransactionError(message, mark.request.id)
