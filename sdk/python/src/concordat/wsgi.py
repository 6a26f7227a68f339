"""Middleware for WSGI applications, such as Flask."""

from ._internal.adapters.wsgi import Middleware

__all__ = ["Middleware"]
