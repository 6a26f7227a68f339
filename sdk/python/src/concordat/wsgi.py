"""WSGI applications, such as those of Flask."""

from ._internal.adapters.wsgi import Middleware

__all__ = ["Middleware"]
