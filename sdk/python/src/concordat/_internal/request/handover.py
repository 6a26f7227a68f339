"""The rule for work that a request hands over without its context: it may make plain reads, and nothing else.

``adapters.threads`` marks the work when it is handed over, so the library never guesses where a statement came from.
Work that no request handed over, such as a migration or a scheduler's job, has no mark.
"""

import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from ..context import OUTSIDE, Bound, context
from ..localtx.sqltext.sqltext import only_reads
from ..log import logger
from ..wire.errors import JOB_ADVICE, NoTransactionError
from ..wire.problem import Problem
from .log_limit import LogLimit
from .request import Request


@dataclass(frozen=True)
class Handover:
    """The mark on a thread, a task or a callback that a request has handed over."""

    request: Request
    call_site: str
    # A task belongs to its request for good. A thread may be a worker that goes on to serve others, so its mark lasts
    # only as long as the request.
    outlasts_request: bool


# A mark applies only where both of these have it. The variable alone would not do, because asgiref copies context
# variables back to the thread that waits for it. Nor would the thread, which may run an event loop for other requests.
_handed_over_by: ContextVar[Request | None] = ContextVar("concordat_handover", default=None)
_marks: dict[threading.Thread, Handover | None] = {}  # the threads that are in ``run_marked``
_log_limit = LogLimit()


def run_marked(mark: Handover | None, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Call a function with this mark, or with none, whatever mark the calling code has."""
    thread = threading.current_thread()
    previous, _marks[thread] = _marks.get(thread), mark
    token = _handed_over_by.set(mark.request if mark else None)
    try:
        return function(*args, **options)
    finally:
        _handed_over_by.reset(token)
        if previous:
            _marks[thread] = previous
        else:
            _marks.pop(thread, None)


def active_handover() -> Handover | None:
    """Return the mark that applies to the running code. Code with a context of its own, even outside(), has none."""
    request = _handed_over_by.get()
    if not request or context.get() is not None:
        return None

    mark = _marks.get(threading.current_thread())
    if not mark or mark.request is not request:
        return None
    return None if request.state.ended and not mark.outlasts_request else mark


def responsible_request() -> Request | None:
    """Return the request that the running code belongs to, or that has handed it over.

    Every statement of a guarded driver calls this, so other code must leave it quickly.
    """
    request = context.get()
    if request is not None:
        return request if isinstance(request, Request) else None
    return mark.request if _handed_over_by.get() and (mark := active_handover()) else None


def check_handover() -> None:
    """Raise, and fail the request, if it has handed the running code to this thread without its context."""
    mark = active_handover()
    if not mark:
        return

    state = mark.request.state
    reason = (
        "which is serializable and could not check its statements for conflicts"
        if mark.request.header.serializable
        else "where it may only make plain reads, because anything else would take effect outside the transaction"
    )
    message = Problem(
        "context-lost",
        f"this work was handed to another thread at {mark.call_site} without its transaction, {reason}: start it with "
        f"asyncio.to_thread or contextvars.copy_context().run, and wait for it. {JOB_ADVICE}",
    )
    with state.mutex:
        refusal = NoTransactionError(message, state.id) if state.ended else state.forbid(message)

    if _log_limit.admits(mark.call_site):  # nobody may ever look at the task's result
        with Bound(OUTSIDE):  # a handler may store the record in a database
            logger.error("transaction %s: %s", state.id, message)
    raise refusal


def check_statement(sql: str, postgres: bool) -> None:
    """Like ``check_handover``, but allow a statement that only reads, unless the run is serializable."""
    mark = active_handover()
    if mark and (mark.request.header.serializable or not only_reads(sql, postgres)):
        check_handover()
