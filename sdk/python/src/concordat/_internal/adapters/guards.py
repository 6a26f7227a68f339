"""Loads the adapters that refuse escaping work. An application that has wrapped nothing needs them most."""

from __future__ import annotations

import importlib
import sys
from contextlib import suppress

from ..wire.errors import Error

_SQLALCHEMY, _CELERY = f"{__package__}.sqlalchemy.sessions", f"{__package__}.celery"


def install_guards() -> None:
    """Guard the frameworks that the application has imported by now."""
    if "sqlalchemy" in sys.modules and _SQLALCHEMY not in sys.modules:
        with suppress(ImportError):  # an older SQLAlchemy
            importlib.import_module(_SQLALCHEMY)
    if "celery.app.base" in sys.modules:
        importlib.import_module(_CELERY)


def check_django() -> None:
    """Django's adapter cannot be loaded this late, because other threads may have their connections already."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is not None and settings.configured and "concordat.django" not in sys.modules:
        raise Error('Django\'s ORM would commit at once: add "concordat.django" to INSTALLED_APPS')
