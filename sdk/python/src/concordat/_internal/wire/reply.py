"""Responses that the library generates itself, in place of the application's handler.

For example, the library responds when a transaction header is invalid, or when a handler's work could not be prepared.
"""

from concurrent.futures import Future
from dataclasses import dataclass

from .signing import RECEIPTS_HEADER


@dataclass(frozen=True)
class Reply:
    """A response that the middleware must send instead of the application's."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes
    callbacks_done: Future[None] | None = None
    """Completes when the ``after_commit`` and ``after_rollback`` callbacks have run, so that a shutdown can wait.

    It is set only in the reply to the request that prepares a hold, which takes over the callbacks of all its calls.
    """


def transaction_headers(receipts: str) -> list[tuple[str, str]]:
    """Return the response headers. Caching is disabled, because the response may contain data that never commits."""
    return [(RECEIPTS_HEADER, receipts), ("Cache-Control", "no-store")]


def text_reply(status: int, text: str, receipts: str | None = None) -> Reply:
    body = f"concordat: {text}\n".encode()
    headers = [("Content-Type", "text/plain; charset=utf-8"), ("Content-Length", str(len(body)))]
    return Reply(status, [*headers, *transaction_headers(receipts)] if receipts else headers, body)
