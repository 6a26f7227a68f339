"""SQLAlchemy 2 integration, for both sync and asyncio engines.

Importing this package adds event listeners to all engines and sessions. Inside a Concordat transaction, the listeners
reject any statement that would commit separately, such as a statement on an unwrapped engine. At other times, they only
track when local transactions end, so that ``after_commit`` and ``after_rollback`` callbacks run at the right moment.
"""

from .._internal.adapters.sqlalchemy import sessions as _sessions  # noqa: F401
from .._internal.adapters.sqlalchemy.engines import wrap

__all__ = ["wrap"]
