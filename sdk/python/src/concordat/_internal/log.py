"""The logger shared by the whole library.

It is looked up only when something is logged. By default, ``fileConfig`` and ``dictConfig`` disable every logger that
already exists, so a logger created on import would be silenced in any application that runs Alembic at startup.
"""

import logging
from typing import cast


class _LazyLogger:
    def __getattr__(self, name: str) -> object:
        return getattr(logging.getLogger("concordat"), name)


logger = cast(logging.Logger, _LazyLogger())
