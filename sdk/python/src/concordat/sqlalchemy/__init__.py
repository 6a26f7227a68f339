"""SQLAlchemy 2, sync and asyncio.

Importing this package adds listeners to all engines and sessions, which outside a run only tell the library's callbacks
when a transaction ends. In a run they refuse a statement that would commit alone, such as one of an engine that is not
wrapped.
"""

from .._internal.adapters.sqlalchemy import sessions as _sessions  # noqa: F401
from .._internal.adapters.sqlalchemy.engines import wrap

__all__ = ["wrap"]
