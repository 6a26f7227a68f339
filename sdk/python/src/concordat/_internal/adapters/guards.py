"""Loads the adapters that stop work from escaping a transaction, even if the application has wrapped nothing.

For example, a statement on an unwrapped SQLAlchemy engine would commit immediately, and stay committed if the
distributed transaction rolled back. The guards turn such mistakes into errors.
"""

import importlib
import sys
from contextlib import suppress

from ..wire.errors import Error
from ..wire.problem import Problem
from . import drivers, psycopg2, queues, threads
from .imports import PendingGuards


def _guard_sqlalchemy(sqlalchemy: object) -> None:
    """SQLAlchemy's guard is a module that installs itself when it is imported."""
    with suppress(ImportError):  # the installed SQLAlchemy is too old
        importlib.import_module(f"{__package__}.sqlalchemy.sessions")


_pending = PendingGuards({**drivers.GUARDS, **queues.GUARDS, **threads.GUARDS, "sqlalchemy": _guard_sqlalchemy})

threads.install()  # at once, because an application may keep a reference to ``submit``
PendingGuards(psycopg2.GUARDS).install()  # at once, because it must precede the application's connections


def install_guards() -> None:
    """Install guards for the frameworks that the application has imported so far, and for those that it will import."""
    _pending.install()


def check_django() -> None:
    """Raise if Django is in use without its adapter.

    It is too late to load the adapter automatically, because other threads may already have connections.
    """
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is not None and settings.configured and "concordat.django" not in sys.modules:
        raise Error(
            Problem("not-wrapped", 'Django\'s ORM would commit immediately: add "concordat.django" to INSTALLED_APPS')
        )
