"""SQLAlchemy: a wrapped engine's pool hands out the branch's connection, and listeners watch its sessions."""

from .. import versions

versions.check("sqlalchemy")
