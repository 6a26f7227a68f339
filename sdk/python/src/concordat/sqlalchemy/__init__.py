"""SQLAlchemy 2, sync and asyncio.

Importing this package adds listeners to all engines and sessions, which outside a run only tell the library's callbacks
when a transaction ends. In a run they refuse a statement that would commit alone, such as one of an engine that is not
wrapped.
"""

from .. import _versions

_versions.check("sqlalchemy")

from . import _sessions  # noqa: E402, F401
from ._engines import wrap  # noqa: E402

__all__ = ["wrap"]
