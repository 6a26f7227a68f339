"""Loads the adapters that refuse escaping work. An application that has wrapped nothing needs them most."""

from __future__ import annotations

import importlib
import sys
from contextlib import suppress

_SQLALCHEMY, _CELERY = f"{__package__}.sqlalchemy.sessions", f"{__package__}.celery"


def install_guards() -> None:
    """Guard the frameworks that the application has imported by now."""
    if "sqlalchemy" in sys.modules and _SQLALCHEMY not in sys.modules:
        with suppress(ImportError):  # an older SQLAlchemy
            importlib.import_module(_SQLALCHEMY)
    if "celery.app.base" in sys.modules:
        importlib.import_module(_CELERY)
