"""The SQLAlchemy adapter. A wrapped engine's pool returns the branch's connection, and listeners track sessions."""

from .. import versions

versions.check("sqlalchemy")
