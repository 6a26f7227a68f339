"""ASGI applications on asyncio, such as those of FastAPI and Starlette."""

from ._internal.adapters.asgi import Middleware

__all__ = ["Middleware"]
