"""The HTTP client requests."""

from ._internal.adapters.requests import wrap

__all__ = ["wrap"]
