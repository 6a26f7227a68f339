"""SQLAlchemy 2, sync and asyncio.

Importing this package adds listeners to all engines and sessions, which do nothing outside a run. In a run they refuse
a statement that would commit alone, such as one of an engine that is not wrapped.
"""

from . import _sessions  # noqa: F401
from ._engines import wrap

__all__ = ["wrap"]
