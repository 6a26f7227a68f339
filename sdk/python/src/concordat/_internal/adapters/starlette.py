"""Detects handled exceptions and background tasks in Starlette and FastAPI, because ASGI middleware cannot.

If a handler raises, its partial writes must not commit, even if an exception handler responds with status 200.
Background tasks expect the handler's writes to be committed, so they must wait for the global commit.

Starlette has no hook for either, so this module patches ``__call__`` on its public classes. The patches have no effect
outside a transaction.
"""

import copy
import functools
import sys
from typing import Any

import anyio.to_thread
from starlette.exceptions import HTTPException
from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from ..request.context import in_transaction
from ..request.incoming import add_background_task, report_exception
from . import versions


def install() -> None:
    if "__call__" not in vars(Response) or not hasattr(Response(), "background"):
        raise RuntimeError(
            f"{versions.needs('starlette')}, which sends responses in another way [unsupported-framework]"
        )
    _watch_exceptions()

    # Patch every subclass that overrides __call__, such as StreamingResponse and FileResponse.
    classes = [Response]
    while classes:
        response_class = classes.pop()
        classes += response_class.__subclasses__()
        if "__call__" in vars(response_class):
            _watch_responses(response_class)


def threads() -> float:
    """Return the size of the thread pool that runs synchronous handlers."""
    return anyio.to_thread.current_default_thread_limiter().total_tokens


@functools.cache
def _watch_exceptions() -> None:
    """Detect exceptions before they reach the application's middleware, which might turn them into a success."""
    original = ExceptionMiddleware.__call__

    @functools.wraps(original)
    async def call(self: ExceptionMiddleware, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await original(self, scope, receive, send)
        except Exception as error:
            report_exception(error)
            raise

    ExceptionMiddleware.__call__ = call  # type: ignore[method-assign]


@functools.cache
def _watch_responses(response_class: Any) -> None:
    original = response_class.__call__

    @functools.wraps(original)
    async def call(self: Response, scope: Scope, receive: Receive, send: Send) -> None:
        await original(_join(self) if in_transaction() else self, scope, receive, send)

    response_class.__call__ = call


def _join(response: Response) -> Response:
    """Report any exception that led to this response, and postpone its background tasks. Return what to send."""
    # Starlette sends an exception handler's response from inside its except block, so the exception is still visible
    # here. An HTTPException with a status below 400 is a way to redirect, not a failure.
    error = sys.exc_info()[1]
    is_redirect = isinstance(error, HTTPException) and error.status_code < 400
    if error and not is_redirect:
        report_exception(error)

    # Background tasks expect the handler's work to be committed, so defer them. FastAPI may attach an empty task list.
    background = getattr(response, "background", None)
    if background is not None and getattr(background, "tasks", None) != []:
        add_background_task(background.__call__)
        response = copy.copy(response)  # the application may reuse the response object
        response.background = None
    return response
