"""Middleware for ASGI applications that run on asyncio, such as FastAPI and Starlette."""

from ._internal.adapters.asgi import Middleware

__all__ = ["Middleware"]
