"""The context variable that identifies the current request.

``request.context`` reads the variable. Lower layers only set it to OUTSIDE, to run code outside the transaction.
"""

import sys
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Final

# If threads inherited their context, a pool's worker would belong forever to the request that happened to start it, and
# the writes of other requests would roll back with that one. Avoid ImportError, which applications often catch.
if sys.flags.thread_inherit_context:
    raise RuntimeError(
        "concordat cannot run while threads inherit their creator's context, because requests that share a thread pool "
        "could lose writes: set the environment variable PYTHON_THREAD_INHERIT_CONTEXT=0, or start Python with "
        "-X thread_inherit_context=0 [unsupported-runtime]"
    )

OUTSIDE: Final = "outside"
# Like OUTSIDE, but for outside work that a request has started, and for a request's callbacks.
ENCLOSED: Final = "enclosed"
# A request, OUTSIDE, ENCLOSED or None. An OrdinaryRequest is like OUTSIDE, but its reads may wait.
context: ContextVar[object] = ContextVar("concordat", default=None)


class Bound(AbstractContextManager[None]):
    """Sets the context for the duration of a ``with`` block.

    Every request uses this, even outside a transaction, so it is a class rather than a slower generator.
    """

    def __init__(self, value: object) -> None:
        self._value: Final = value

    def __enter__(self) -> None:
        self._token = context.set(self._value)

    def __exit__(self, *exception: object) -> None:
        context.reset(self._token)
