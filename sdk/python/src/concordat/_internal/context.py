"""Which request the present code works for. Lower parts can only leave it, and request.context reads it."""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Final

OUTSIDE: Final = "outside"
context: ContextVar[object] = ContextVar("concordat", default=None)  # a request, OUTSIDE or None


class Bound(AbstractContextManager[None]):
    """Sets the context for a block. Every ordinary request passes here, and a class is cheaper than a generator."""

    def __init__(self, value: object) -> None:
        self._value: Final = value

    def __enter__(self) -> None:
        self._token = context.set(self._value)

    def __exit__(self, *exception: object) -> None:
        context.reset(self._token)
